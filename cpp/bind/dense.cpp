/// The Python bindings for summing dense gradients.
///
/// A *block* holds one gradient, or the sum of several. A *log* is a list of blocks in the order of summation.
/// A gradient's *weight* is its factor in a weighted mean.
/// `core/engine/interface.py` documents the methods of `DenseReducer`.
#include <nanobind/stl/string_view.h>

#include "common.hpp"
#include "gradquorum/dense.hpp"

namespace {

/// The Python wrapper of a C++ block. It is immutable, so any thread may read it.
struct DenseBlock {
  gq::DenseBlock core;  ///< The block.
};

using DenseLog = Log<DenseBlock, gq::DenseBlock>;

/// Builds and sums the blocks of one dense parameter. This object is immutable.
class DenseReducer {
 public:
  DenseReducer(std::string_view dtype, std::string_view accumulate, std::string_view reduction, std::size_t num_threads)
      : bound_(dtype, accumulate, reduction, num_threads) {}

  /// Builds a block, which is empty if `array` is None. With `zero_copy`, it borrows the array instead of copying it.
  DenseBlock block(nb::handle array, double weight, bool zero_copy, bool check_finite) const {
    DenseBlock out;
    out.core.weight = weight;
    if (array.is_none()) return out;
    ArrayIn value = array_arg("value", array, bound_.spec.storage, bound_.complex);
    std::size_t size = bound_.parts();  // A complex element counts as two real elements.
    for (std::size_t i = 0; i < value.ndim(); ++i) size = gq::checked_mul(size, value.dim(i));
    const auto* const elements = static_cast<const unsigned char*>(value.data());
    std::shared_ptr<const void> keep_alive;  // Keeps a borrowed array alive.
    if (zero_copy) keep_alive = hold_reference(std::move(value));
    // Release the GIL, unless the array is small.
    const UnlockedFor unlocked(gq::checked_mul(size, gq::item_bytes(bound_.spec.storage)));
    out.core = gq::make_dense(bound_.spec, elements, size, weight, check_finite, std::move(keep_alive));
    return out;
  }

  /// Returns the sum or the mean of the blocks, depending on the reduction type.
  nb::object merge(nb::handle blocks, nb::handle shape, std::int64_t num_gradients) const {
    const DenseLog log(blocks);
    const Dims dims = to_shape(shape);
    const std::size_t size = gq::checked_mul(product(dims, 0), bound_.parts());
    gq::Buffer out;
    {
      const UnlockedFor unlocked(gq::checked_mul(size, log.size() + 1));
      out = gq::merge_dense(bound_.spec, log.data(), log.size(), size, num_gradients);
    }
    return to_python(std::move(out));
  }

  /// Sums blocks into one block that can replace them. Unlike merge(), this never divides the sum.
  DenseBlock compact(nb::handle blocks) const {
    const DenseLog log(blocks);
    DenseBlock out;
    const Unlocked unlocked;
    out.core = gq::compact_dense(bound_.spec, log.data(), log.size());
    return out;
  }

  /// Estimates the bytes in the result of compact(), so that the caller can decide whether to call it.
  std::size_t distinct_bytes(nb::handle blocks) const {
    const DenseLog log(blocks);
    std::size_t most = 0;
    for (std::size_t b = 0; b < log.size(); ++b) most = std::max(most, log.data()[b]->num_elements);
    return gq::checked_mul(most, gq::kept_bytes(bound_.spec));
  }

  nb::tuple export_block(const DenseBlock& block) const {
    const gq::DenseBlock& core = block.core;
    gq::Buffer values;
    {
      const UnlockedFor unlocked(core.num_bytes());
      values = copied(core.values, core.num_bytes());
    }
    return nb::make_tuple(core.num_elements, core.dtype != bound_.spec.storage, core.weight, core.compacted, core.count,
                          to_python(std::move(values)));
  }

  DenseBlock import_block(nb::handle total, bool summed, double weight, bool compacted, std::int64_t count) const {
    DenseBlock out;
    gq::DenseBlock& core = out.core;
    core.weight = weight;
    core.compacted = compacted;
    core.dtype = summed ? bound_.spec.accumulate : bound_.spec.storage;
    core.count = count;
    if (total.is_none() != core.empty() || count < 0)
      throw nb::value_error("total: expected None if count is 0, or an array if count is positive");
    if (core.empty()) return out;
    const ArrayIn values = array_arg("total", total, core.dtype);
    if (values.ndim() != 1) throw nb::value_error("total: expected a vector");
    core.num_elements = values.dim(0);
    const UnlockedFor unlocked(core.num_bytes());
    core.owned = copied(values.data(), core.num_bytes());
    core.values = core.owned.bytes();
    return out;
  }

 private:
  const BoundSpec bound_;  ///< The dtypes, the reduction type and the number of threads.
};

}  // namespace

void bind_dense(nb::module_& m) {
  nb::class_<DenseBlock>(m, "DenseBlock", nb::is_final(), nb::is_weak_referenceable(),
                         "One dense gradient, or the sum of several. Immutable.")
      .def_prop_ro("num_bytes", [](const DenseBlock& self) { return self.core.num_bytes(); })
      .def_prop_ro("is_zero_copy", [](const DenseBlock& self) { return self.core.is_zero_copy(); })
      .def_prop_ro("finite", [](const DenseBlock& self) { return self.core.finite; });
  nb::class_<DenseReducer>(m, "DenseReducer", nb::is_final(),
                           "Converts the gradients of one dense parameter to `DenseBlock` objects, and sums them.")
      .def(nb::init<std::string_view, std::string_view, std::string_view, std::size_t>(), nb::arg("dtype"),
           nb::arg("accumulate_dtype"), nb::arg("reduction_type"), nb::arg("num_threads"))
      .def("block", &DenseReducer::block, nb::arg("value").none(), nb::arg("weight"), nb::arg("zero_copy"),
           nb::arg("check_finite"))
      .def("merge", &DenseReducer::merge, nb::arg("blocks"), nb::arg("shape"), nb::arg("num_gradients"))
      .def("compact", &DenseReducer::compact, nb::arg("blocks"))
      .def("export_block", &DenseReducer::export_block, nb::arg("block"),
           "Return `(num_elements, summed, weight, compacted, count, values)`. `values` is a copy. `summed` is true "
           "if the values are in an accumulation dtype that differs from the gradient's dtype. `count` is the number "
           "of gradients that contributed values.")
      .def("import_block", &DenseReducer::import_block, nb::arg("total").none(), nb::arg("summed"), nb::arg("weight"),
           nb::arg("compacted"), nb::arg("count"),
           "Rebuild a block from the fields that `export_block` returned, in C++ or in NumPy.")
      .def("distinct_bytes", &DenseReducer::distinct_bytes, nb::arg("blocks"));
}
