/// The Python bindings for summing sparse gradients.
///
/// A *block* holds the sorted, unique ids and the rows of one gradient, or of the sum of several. A *log* is a list of
/// blocks in the order of summation. `core/engine/interface.py` documents the methods of `SparseReducer`.
///
/// If `zero_copy` is true and the ids are already sorted and unique, a new block refers to the caller's rows
/// instead of copying them. The argument `weight` is the gradient's weight in a weighted mean.
#include <nanobind/stl/optional.h>
#include <nanobind/stl/string_view.h>
#include <nanobind/stl/tuple.h>

#include <tuple>

#include "common.hpp"
#include "gradquorum/log.hpp"
#include "gradquorum/packed.hpp"
#include "gradquorum/split.hpp"

namespace {

/// The Python wrapper of a C++ block. It is immutable, so any thread may read it.
struct SparseBlock {
  gq::Block core;  ///< The block.
};

using SparseLog = Log<SparseBlock, gq::Block>;

/// We keep the GIL for a gradient that needs no copy and has at most this many ids. Processing that many ids takes
/// about 25 microseconds. Passing the GIL to a sleeping thread and getting it back would take longer.
constexpr std::size_t locked_ids = 8192;

/// Returns whether `values.shape[1:]` equals the tuple `row_shape`.
bool ends_in(const ArrayIn& values, nb::handle row_shape) {
  if (!PyTuple_Check(row_shape.ptr()) || values.ndim() != 1 + static_cast<std::size_t>(PyTuple_Size(row_shape.ptr())))
    return false;
  for (std::size_t i = 1; i < values.ndim(); ++i) {
    PyObject* const dim = PyTuple_GetItem(row_shape.ptr(), static_cast<Py_ssize_t>(i - 1));
    const Py_ssize_t size = PyLong_AsSsize_t(dim);
    if (size == -1 && PyErr_Occurred()) throw nb::python_error();
    if (static_cast<std::size_t>(size) != values.dim(i)) return false;
  }
  return true;
}

/// Builds and sums the blocks of one sparse parameter. It is immutable.
class SparseReducer {
 public:
  SparseReducer(std::string_view dtype, std::string_view accumulate, std::string_view reduction,
                std::size_t num_threads)
      : bound_(dtype, accumulate, reduction, num_threads) {}

  SparseBlock block(nb::handle indices, nb::handle rows, double weight, bool zero_copy, bool check_finite) const {
    const ArrayIn ids = ids_arg(indices);
    ArrayIn values = array_arg("values", rows, bound_.spec.storage, bound_.complex);
    if (values.ndim() == 0) throw nb::value_error("values: 0-dimensional");
    if (values.dim(0) != ids.dim(0)) throw nb::value_error("values: not as many rows as ids");
    return made(ids, std::move(values), weight, zero_copy, check_finite);
  }

  /// The fast path of block(), for arguments that Python has not validated. Returns None if they are invalid or need a
  /// conversion.
  std::optional<SparseBlock> plain_block(nb::handle indices, nb::handle rows, nb::handle row_shape,
                                         std::int64_t num_table_rows, double weight, bool zero_copy,
                                         bool check_finite) const {
    ArrayIn ids;
    ArrayIn values;
    if (!is_plain_array(indices) || !is_plain_array(rows) || !ids.hold(indices) || !values.hold(rows)) return {};
    if (ids.ndim() != 1 || !ids.is_of(gq::DType::i64, false)) return {};
    if (!values.is_of(bound_.spec.storage, bound_.complex)) return {};
    if (values.ndim() == 0 || values.dim(0) != ids.dim(0) || !ends_in(values, row_shape)) return {};
    return in_table(made(ids, std::move(values), weight, zero_copy, check_finite), row_shape, num_table_rows);
  }

  /// Like plain_block(), for ids and rows that share one buffer in the layout of packed.hpp.
  std::optional<SparseBlock> packed_block(nb::handle memory, std::size_t num_rows, nb::handle row_shape,
                                          std::int64_t num_table_rows, double weight, bool zero_copy,
                                          bool check_finite) const {
    ArrayIn packed;
    if (!packed.hold(memory) || reinterpret_cast<std::uintptr_t>(packed.data()) % sizeof(std::int64_t) != 0) return {};
    gq::Gradient gradient;
    gradient.width = bound_.parts();
    for (const std::size_t dim : to_shape(row_shape)) {
      if (dim != 0 && gradient.width > packed.num_bytes() / dim) return {};
      gradient.width *= dim;
    }
    const std::size_t row_bytes = gq::checked_mul(gradient.width, gq::item_bytes(bound_.spec.storage));
    const auto* const bytes = static_cast<const unsigned char*>(packed.data());
    if (num_rows == 0 || !gq::unpack(bytes, packed.num_bytes(), num_rows, row_bytes, gradient)) return {};
    return in_table(made(gradient, std::move(packed), weight, zero_copy, check_finite), row_shape, num_table_rows);
  }

  void pack(const SparseBlock& block, nb::handle memory) const {
    const WritableBytes to(memory);
    const std::size_t bytes = gq::packed_bytes(block.core);
    if (to.size() < bytes) throw nb::value_error("memory: no room for the block");
    const UnlockedFor unlocked(bytes, 0);
    gq::pack(bound_.spec, block.core, to.data());
  }

  /// Sums blocks, and divides the sums as the reduction type requires. Returns the ids, the rows, and the number of
  /// gradients that touched each id.
  std::tuple<nb::object, nb::object, nb::object> merge(nb::handle blocks, nb::handle row_shape,
                                                       std::int64_t num_gradients) const {
    const SparseLog log(blocks);
    Dims shape = to_shape(row_shape, true);
    const std::size_t width = gq::checked_mul(product(shape, 1), bound_.parts());
    std::size_t bytes = 0, num_rows = 0;
    for (std::size_t b = 0; b < log.size(); ++b) {
      bytes += log.data()[b]->num_bytes();
      num_rows += log.data()[b]->num_rows;
    }
    gq::Merged merged;
    {
      const UnlockedFor unlocked(bytes, num_rows);
      merged = gq::merge_log(bound_.spec, log.data(), log.size(), width, num_gradients);
    }
    shape[0] = merged.num_rows;
    return {array_on(std::move(merged.ids), gq::DType::i64, false, {merged.num_rows}),
            array_on(std::move(merged.values), bound_.spec.storage, bound_.complex, shape),
            array_on(std::move(merged.counts), gq::DType::i64, false, {merged.num_rows})};
  }

  /// Like merge(), but may free the blocks' values as it goes. The result is appended to `results` within this call, so
  /// that a KeyboardInterrupt right after the call cannot lose it.
  void consume(nb::handle blocks, nb::handle row_shape, std::int64_t num_gradients, nb::list results) const {
    const SparseLog log(blocks);
    const std::size_t width = gq::checked_mul(product(to_shape(row_shape), 0), bound_.parts());
    // Create all Python objects first, because nothing may fail after the blocks' values are freed.
    const nb::object made[] = {to_python({}), to_python({}), to_python({})};
    results.append(nb::make_tuple(made[0], made[1], made[2]));
    try {
      gq::Merged merged;
      {
        const Unlocked unlocked;
        merged = gq::merge_log(bound_.spec, log.data(), log.size(), width, num_gradients, true);
      }
      gq::Buffer* const buffers[] = {&merged.ids, &merged.values, &merged.counts};
      for (std::size_t i = 0; i < 3; ++i) memory_in(made[i]) = std::move(*buffers[i]);
    } catch (...) {
      nb::del(results[results.size() - 1]);
      throw;
    }
  }

  /// Sums blocks, without dividing, into one block that can replace them.
  SparseBlock compact(nb::handle blocks) const {
    const SparseLog log(blocks);
    SparseBlock out;
    const Unlocked unlocked;
    out.core = gq::compact_log(bound_.spec, log.data(), log.size());
    return out;
  }

  /// Estimates the size of the blocks after compact(), so that the caller can decide whether to compact them.
  std::size_t distinct_bytes(nb::handle blocks) const {
    const SparseLog log(blocks);
    // Estimate the work in bytes, to decide whether to release the GIL. A large block has a sketch, a HyperLogLog
    // summary that we read instead of its ids. Reading a sketch costs about as much as hashing 512 bytes of ids.
    std::size_t bytes = 0;
    for (std::size_t b = 0; b < log.size(); ++b)
      bytes += log.data()[b]->sketch.num_bytes() != 0 ? 512 : log.data()[b]->ids.size();
    const UnlockedFor unlocked(bytes);
    return gq::distinct_bytes(bound_.spec, log.data(), log.size());
  }

  nb::tuple export_block(const SparseBlock& block) const {
    const gq::Block& core = block.core;
    const std::size_t n = core.num_rows;
    gq::Buffer ids, values, counts;
    {
      const UnlockedFor unlocked(core.num_bytes());
      ids = copied(core.ids.bytes(), n * sizeof(std::int64_t));
      values = copied(core.values, n * core.width * gq::item_bytes(core.dtype));
      if (core.compacted) {
        counts = gq::Buffer(n * sizeof(std::int64_t));
        const auto* const narrow = core.counts32.as<std::uint32_t>();
        const auto* const wide = core.counts64.as<std::int64_t>();
        for (std::size_t i = 0; i < n; ++i)
          counts.as<std::int64_t>()[i] = narrow != nullptr ? std::int64_t{narrow[i]} : wide[i];
      }
    }
    return nb::make_tuple(n, core.width, core.dtype != bound_.spec.storage, core.weight, to_python(std::move(ids)),
                          to_python(std::move(values)),
                          core.compacted ? to_python(std::move(counts)) : nb::object(nb::none()));
  }

  SparseBlock import_block(nb::handle indices, nb::handle rows, bool summed, nb::handle counts, double weight,
                           std::uint64_t num_gradients) const {
    const gq::DType type = summed ? bound_.spec.accumulate : bound_.spec.storage;
    const ArrayIn ids = ids_arg(indices);
    const ArrayIn values = array_arg("rows", rows, type);
    const std::size_t n = ids.dim(0);
    if (values.ndim() != 2 || values.dim(0) != n) throw nb::value_error("rows: not as many as ids");
    const ArrayIn touched = counts.is_none() ? ArrayIn() : array_arg("counts", counts, gq::DType::i64);
    if (!counts.is_none() && (touched.ndim() != 1 || touched.dim(0) != n))
      throw nb::value_error("counts: not as many as ids");
    SparseBlock out;
    gq::Block& core = out.core;
    core.num_rows = n;
    core.width = values.dim(1);
    core.dtype = type;
    core.weight = weight;
    core.num_gradients = num_gradients;
    core.compacted = !counts.is_none();
    const std::size_t num_bytes = gq::checked_mul(gq::checked_mul(n, core.width), gq::item_bytes(type));
    bool ascending = true;
    {
      const UnlockedFor unlocked(num_bytes + n * sizeof(std::int64_t));
      // Validate a copy, because other threads may modify the original.
      core.ids = copied(ids.data(), n * sizeof(std::int64_t));
      const std::int64_t* const ordered = core.ids.as<std::int64_t>();
      for (std::size_t i = 1; i < n; ++i) ascending &= ordered[i] > ordered[i - 1];
      if (core.compacted) core.counts64 = copied(touched.data(), n * sizeof(std::int64_t));
      core.owned = copied(values.data(), num_bytes);
      core.values = core.owned.bytes();
      core.sketch = gq::IdSketch::for_block(ordered, n);
    }
    if (!ascending) throw nb::value_error("indices: not ascending");
    return out;
  }

 private:
  /// Builds a block from validated arrays.
  SparseBlock made(const ArrayIn& ids, ArrayIn values, double weight, bool zero_copy, bool check_finite) const {
    gq::Gradient gradient;
    gradient.num_rows = ids.dim(0);
    gradient.width = bound_.parts();
    for (std::size_t i = 1; i < values.ndim(); ++i) gradient.width = gq::checked_mul(gradient.width, values.dim(i));
    gradient.ids = static_cast<const std::int64_t*>(ids.data());
    gradient.values = static_cast<const unsigned char*>(values.data());
    return made(gradient, std::move(values), weight, zero_copy, check_finite);
  }

  /// Builds a block from a gradient whose values are in `memory`.
  SparseBlock made(gq::Gradient& gradient, ArrayIn memory, double weight, bool zero_copy, bool check_finite) const {
    gradient.weight = weight;
    gradient.check_finite = check_finite;
    const std::size_t row_bytes = gq::checked_mul(gradient.width, gq::item_bytes(bound_.spec.storage));
    const std::size_t bytes = gq::checked_mul(gradient.num_rows, gq::checked_add(row_bytes, sizeof(std::int64_t)));
    if (zero_copy) gradient.keep_alive = hold_reference(std::move(memory));
    SparseBlock out;
    std::optional<UnlockedFor> unlocked;
    const auto unlock = [&] {
      if (!unlocked) unlocked.emplace(bytes, gradient.num_rows);
    };
    if (!zero_copy || gradient.num_rows > locked_ids) unlock();
    out.core = gq::make_block(bound_.spec, gradient, unlock);
    return out;
  }

  /// Returns the block if it is non-empty and all its ids are inside the table. `num_table_rows` is -1 for a keyed
  /// (hash) table, which accepts every id.
  static std::optional<SparseBlock> in_table(SparseBlock block, nb::handle row_shape, std::int64_t num_table_rows) {
    if (block.core.num_rows == 0) return {};
    // A row shape such as (0, n) takes no memory, so n could be too large for NumPy. Leave that check to Python.
    if (block.core.width == 0 && nb::len(row_shape) > 1) return {};
    const std::int64_t* const ordered = block.core.ids.as<std::int64_t>();
    if (num_table_rows != -1 && (ordered[0] < 0 || ordered[block.core.num_rows - 1] >= num_table_rows)) return {};
    return block;
  }

  const BoundSpec bound_;  ///< The reducer's configuration.
};

/// Splits a gradient into `num_parts` parts by id. For each part, returns the number of rows and a buffer that holds
/// the ids and the rows (see packed.hpp).
nb::list split(nb::handle indices, nb::handle rows, std::size_t num_parts, nb::handle bounds) {
  const ArrayIn ids = ids_arg(indices);
  ArrayIn values;
  if (!values.hold(rows)) throw nb::type_error("values: expected a contiguous array");
  if (values.ndim() == 0 || values.dim(0) != ids.dim(0)) throw nb::value_error("values: not as many rows as ids");
  if (num_parts == 0) throw nb::value_error("num_parts: expected at least 1");
  std::optional<ArrayIn> firsts;
  if (!bounds.is_none()) firsts.emplace(ids_arg(bounds));
  if (firsts && firsts->dim(0) + 1 != num_parts) throw nb::value_error("bounds: expected num_parts - 1 ids");
  const gq::PartOf part_of = firsts ? gq::PartOf(static_cast<const std::int64_t*>(firsts->data()), num_parts - 1)
                                    : gq::PartOf(num_parts);
  const std::size_t n = ids.dim(0);
  std::vector<gq::Part> parts;
  {
    const UnlockedFor unlocked(values.num_bytes(), n);
    parts = gq::split(part_of, static_cast<const std::int64_t*>(ids.data()),
                      static_cast<const unsigned char*>(values.data()), n, n == 0 ? 0 : values.num_bytes() / n);
  }
  nb::list out;
  for (gq::Part& part : parts) out.append(nb::make_tuple(part.num_rows, to_python(std::move(part.memory))));
  return out;
}

}  // namespace

void bind_sparse(nb::module_& m) {
  nb::class_<SparseBlock>(m, "SparseBlock", nb::is_final(), nb::is_weak_referenceable(),
                          "The sorted, unique ids and the rows of one sparse gradient, or of the sum of several. "
                          "Immutable.")
      .def_prop_ro("num_bytes", [](const SparseBlock& self) { return self.core.num_bytes(); })
      .def_prop_ro("is_zero_copy", [](const SparseBlock& self) { return self.core.is_zero_copy(); })
      .def_prop_ro("finite", [](const SparseBlock& self) { return self.core.finite; })
      .def_prop_ro("packed_bytes", [](const SparseBlock& self) { return gq::packed_bytes(self.core); },
                   "The size in bytes of the buffer that `SparseReducer.pack` needs.")
      .def("__len__", [](const SparseBlock& self) { return self.core.num_rows; });
  nb::class_<SparseReducer>(m, "SparseReducer", nb::is_final(),
                            "Converts the gradients of one sparse parameter to `SparseBlock` objects, and sums them.")
      .def(nb::init<std::string_view, std::string_view, std::string_view, std::size_t>(), nb::arg("dtype"),
           nb::arg("accumulate_dtype"), nb::arg("reduction_type"), nb::arg("num_threads"))
      .def("block", &SparseReducer::block, nb::arg("indices"), nb::arg("values"),
           nb::arg("weight"), nb::arg("zero_copy"), nb::arg("check_finite"))
      .def("plain_block", &SparseReducer::plain_block, nb::arg("indices").none(), nb::arg("values").none(),
           nb::arg("row_shape"), nb::arg("num_table_rows"), nb::arg("weight"), nb::arg("zero_copy"),
           nb::arg("check_finite"),
           "Build a block from arguments that Python has not validated. This is the fast path of `block`. Return None "
           "if the arguments are invalid or need a conversion, or if the gradient is empty.")
      .def("packed_block", &SparseReducer::packed_block, nb::arg("memory"), nb::arg("num_rows"), nb::arg("row_shape"),
           nb::arg("num_table_rows"), nb::arg("weight"), nb::arg("zero_copy"), nb::arg("check_finite"),
           "Build a block as `plain_block` does, from a buffer in the layout that `pack` writes.")
      .def("pack", &SparseReducer::pack, nb::arg("block"), nb::arg("memory"),
           "Write a block to a buffer: first its ids, then its values at the next multiple of 64 bytes.")
      .def("merge", &SparseReducer::merge, nb::arg("blocks"), nb::arg("row_shape"), nb::arg("num_gradients"))
      .def("consume", &SparseReducer::consume, nb::arg("blocks"), nb::arg("row_shape"), nb::arg("num_gradients"),
           nb::arg("results"),
           "Merge blocks as `merge` does, and append the buffers of the ids, values and counts to `results` as one "
           "tuple. This may free the blocks' values, unless they are zero-copy, so do not use the blocks again.")
      .def("compact", &SparseReducer::compact, nb::arg("blocks"))
      .def("export_block", &SparseReducer::export_block, nb::arg("block"),
           "Return `(num_rows, width, summed, weight, ids, values, counts)`. The last three are copies. `summed` is "
           "true if the values are in an accumulation dtype that differs from the gradient's dtype. `counts` is None "
           "unless the block is compacted.")
      .def("import_block", &SparseReducer::import_block, nb::arg("indices"), nb::arg("rows"), nb::arg("summed"),
           nb::arg("counts").none(), nb::arg("weight"), nb::arg("num_gradients"),
           "Rebuild a block from the fields that `export_block` returned, in C++ or in NumPy.")
      .def("distinct_bytes", &SparseReducer::distinct_bytes, nb::arg("blocks"));
  m.def("split", &split, nb::arg("indices"), nb::arg("values"), nb::arg("num_parts"), nb::arg("bounds").none(),
        "Split a gradient by id: into ranges if `bounds` is given, and otherwise by hash. Return `(num_rows, buffer)` "
        "for each part, with the buffer in the layout that `SparseReducer.pack` writes.");
}
