#include <nanobind/stl/string_view.h>

#include <atomic>
#include <optional>

#include "common.hpp"
#include "gradquorum/bags.hpp"
#include "gradquorum/keyed.hpp"
#include "gradquorum/table.hpp"

namespace {

gq::Rule rule_of(std::string_view name) {
  if (name == "sgd") return gq::Rule::sgd;
  if (name == "adagrad") return gq::Rule::adagrad;
  if (name == "rowwise_adagrad") return gq::Rule::rowwise_adagrad;
  if (name == "adam") return gq::Rule::adam;
  throw nb::value_error("rule: no such rule");
}

/// A table [rows, width] of float32 or float64, held for the call.
struct TableIn {
  explicit TableIn(nb::handle table) : type(type_of(table)), array(array_arg("table", table, type)) {
    if (array.ndim() != 2) throw nb::value_error("table: expected a matrix");
  }

  const gq::DType type;  ///< Of its elements.
  const ArrayIn array;   ///< Its memory.

 private:
  static gq::DType type_of(nb::handle table) {
    ArrayIn array;
    return array.hold(table) && array.is_of(gq::DType::f64, false) ? gq::DType::f64 : gq::DType::f32;
  }
};

/// True if an array is [num_rows, width].
bool has_shape(const ArrayIn& array, std::size_t num_rows, std::size_t width) {
  return array.ndim() == 2 && array.dim(0) == num_rows && array.dim(1) == width;
}

/// The memory of an array that is written in place, held for the call.
class ArrayInOut {
 public:
  ArrayInOut(const char* what, nb::handle array, gq::DType type, std::size_t num_rows, std::size_t width)
      : read_(array_arg(what, array, type)), written_(array) {
    if (!has_shape(read_, num_rows, width) || written_.data() != read_.data() || written_.size() != read_.num_bytes())
      throw nb::value_error("state: expected one row for each of the table");
  }
  void* data() const { return written_.data(); }  ///< First element.

 private:
  const ArrayIn read_;           ///< Says its type and shape.
  const WritableBytes written_;  ///< Says that it may be written.
};

void update_rows(std::string_view rule, double lr, double eps, double keep, double rate1, double rate2, nb::handle rows,
                 nb::tuple state, nb::handle indices, nb::handle gradient, std::size_t num_threads) {
  const gq::Update update{rule_of(rule), lr, eps, keep, rate1, rate2};
  const TableIn in(rows);
  gq::Table table{in.type, in.array.dim(0), in.array.dim(1), nullptr, {nullptr, nullptr}};
  const ArrayInOut written("table", rows, table.type, table.num_rows, table.width);
  table.rows = written.data();
  if (state.size() != gq::num_states(update.rule)) throw nb::value_error("state: not as many arrays as the rule has");
  std::optional<ArrayInOut> states[2];
  for (std::size_t i = 0; i < state.size(); ++i) {
    states[i].emplace("state", state[i], table.type, table.num_rows, gq::state_width(update.rule, i, table.width));
    table.state[i] = states[i]->data();
  }
  const ArrayIn ids = indices.is_none() ? ArrayIn() : ids_arg(indices);
  const std::size_t num_rows = indices.is_none() ? table.num_rows : ids.dim(0);
  const ArrayIn values = array_arg("values", gradient, table.type);
  if (!has_shape(values, num_rows, table.width)) throw nb::value_error("values: expected one row for each id");
  const UnlockedFor unlocked(values.num_bytes() + ids.num_bytes());
  gq::update_table(update, table, static_cast<const std::int64_t*>(ids.data()), values.data(), num_rows, num_threads);
}

nb::object gather_rows(nb::handle rows, nb::handle indices, std::size_t num_threads) {
  const TableIn table(rows);
  const ArrayIn ids = ids_arg(indices);
  Dims shape(ids.dim(0));
  shape.push_back(table.array.dim(1));
  const std::size_t row_bytes = gq::checked_mul(shape[1], gq::item_bytes(table.type));
  gq::Buffer out;
  {
    const UnlockedFor unlocked(gq::checked_mul(shape[0], row_bytes));
    out = gq::gather_table(table.array.data(), table.array.dim(0), row_bytes, static_cast<const std::int64_t*>(ids.data()),
                           shape[0], num_threads);
  }
  return array_on(std::move(out), table.type, false, shape);
}

/// The elements of a held array of int64.
const std::int64_t* ints(const ArrayIn& array) { return static_cast<const std::int64_t*>(array.data()); }

nb::tuple group_ids(nb::handle indices) {
  const ArrayIn ids = ids_arg(indices);
  gq::IdGroups groups;
  {
    const UnlockedFor unlocked(ids.num_bytes());
    groups = gq::group_ids(ints(ids), ids.dim(0));
  }
  const auto array = [](gq::Buffer& buffer) {
    const std::size_t size = buffer.size() / sizeof(std::int64_t);
    return array_on(std::move(buffer), gq::DType::i64, false, size);
  };
  return nb::make_tuple(array(groups.distinct), array(groups.places), array(groups.order), array(groups.bounds));
}

nb::object sum_bags(nb::handle rows, nb::handle indices, nb::handle bag_bounds, nb::handle factors, std::size_t num_threads) {
  const TableIn table(rows);
  const ArrayIn ids = ids_arg(indices), bounds = ids_arg(bag_bounds);
  const ArrayIn weights = factors.is_none() ? ArrayIn() : array_arg("weights", factors, table.type);
  if (bounds.dim(0) == 0) throw nb::value_error("bounds: expected one more than there are bags");
  if (!factors.is_none() && (weights.ndim() != 1 || weights.dim(0) != ids.dim(0)))
    throw nb::value_error("weights: expected one for each id");
  const gq::BagsTask task{table.type,     table.array.data(), table.array.dim(0), table.array.dim(1), ints(ids),
                          weights.data(), ids.dim(0),         ints(bounds),       bounds.dim(0) - 1};
  gq::Buffer out;
  {
    const UnlockedFor unlocked(gq::checked_mul(task.num_ids + task.num_bags, task.width * gq::item_bytes(task.type)));
    out = gq::sum_bags(task, num_threads);
  }
  Dims shape(task.num_bags);
  shape.push_back(task.width);
  return array_on(std::move(out), table.type, false, shape);
}

nb::tuple find_keys(nb::handle cells, std::uint64_t salt, nb::handle entries, nb::handle indices, std::int64_t oldest) {
  const ArrayIn words = ids_arg(cells), table = array_arg("entries", entries, gq::DType::i64), ids = ids_arg(indices);
  if (table.ndim() != 2 || table.dim(1) != 3) throw nb::value_error("entries: expected three columns");
  const gq::KeyCells shape(words.dim(0), salt);
  gq::Buffer numbers(ids.num_bytes()), places(ids.num_bytes());
  {
    const UnlockedFor unlocked(ids.num_bytes());
    gq::find_keys(shape, static_cast<const std::uint64_t*>(words.data()), static_cast<const gq::KeyEntry*>(table.data()),
                  table.dim(0), ints(ids), ids.dim(0), oldest, numbers.as<std::int64_t>(), places.as<std::int64_t>());
  }
  return nb::make_tuple(array_on(std::move(numbers), gq::DType::i64, false, ids.dim(0)),
                        array_on(std::move(places), gq::DType::i64, false, ids.dim(0)));
}

void add_keys(nb::handle cells, std::uint64_t salt, nb::handle indices, nb::handle entry_numbers) {
  const ArrayIn words = ids_arg(cells), ids = ids_arg(indices), numbers = ids_arg(entry_numbers);
  const WritableBytes written(cells);
  if (written.data() != words.data() || written.size() != words.num_bytes()) throw nb::value_error("cells: have moved");
  if (numbers.dim(0) != ids.dim(0)) throw nb::value_error("numbers: expected one for each id");
  const gq::KeyCells shape(words.dim(0), salt);
  const UnlockedFor unlocked(ids.num_bytes());
  gq::add_keys(shape, reinterpret_cast<std::uint64_t*>(written.data()), ints(ids), ints(numbers), ids.dim(0));
}

void draw_uniform(std::uint64_t key, double low, double span, nb::handle indices, nb::handle rows, nb::handle slot_numbers) {
  const TableIn table(rows);
  const std::size_t num_rows = table.array.dim(0), width = table.array.dim(1);
  const ArrayInOut written("table", rows, table.type, num_rows, width);
  const ArrayIn ids = ids_arg(indices), slots = ids_arg(slot_numbers);
  if (slots.dim(0) != ids.dim(0)) throw nb::value_error("slots: expected one for each id");
  const UnlockedFor unlocked(ids.num_bytes() * width);
  if (table.type == gq::DType::f32)
    gq::draw_uniform(key, low, span, ints(ids), ints(slots), ids.dim(0), static_cast<float*>(written.data()), num_rows, width);
  else
    gq::draw_uniform(key, low, span, ints(ids), ints(slots), ids.dim(0), static_cast<double*>(written.data()), num_rows, width);
}

}  // namespace

void bind_table(nb::module_& m) {
  m.def("update_rows", &update_rows, nb::arg("rule"), nb::arg("lr"), nb::arg("eps"), nb::arg("keep"), nb::arg("rate1"),
        nb::arg("rate2"), nb::arg("table"), nb::arg("state"), nb::arg("indices").none(), nb::arg("values"),
        nb::arg("num_threads"), "Step the rows of the ids, or with None all rows, and their state, in place.");
  m.def("gather_rows", &gather_rows, nb::arg("table"), nb::arg("indices"), nb::arg("num_threads"),
        "Return a copy of the rows of the ids.");
  m.def("group_ids", &group_ids, nb::arg("indices"),
        "Return the distinct ids, the place of each id among them, the order that sorts the ids, and the bounds of its runs.");
  m.def("sum_bags", &sum_bags, nb::arg("table"), nb::arg("indices"), nb::arg("bounds"), nb::arg("weights").none(),
        nb::arg("num_threads"), "Return for each bag the sum of the rows of its ids.");
  m.def("find_keys", &find_keys, nb::arg("cells"), nb::arg("salt"), nb::arg("entries"), nb::arg("indices"), nb::arg("oldest"),
        "Return the entry and the place of each id in the index of a keyed table.");
  m.def("add_keys", &add_keys, nb::arg("cells"), nb::arg("salt"), nb::arg("indices"), nb::arg("numbers"),
        "Give ids that have no cell yet one each.");
  m.def("draw_uniform", &draw_uniform, nb::arg("key"), nb::arg("low"), nb::arg("span"), nb::arg("indices"), nb::arg("table"),
        nb::arg("slots"), "Draw the rows of ids into slots of a table.");
  m.def(
      "fence", [] { std::atomic_thread_fence(std::memory_order_seq_cst); },
      "Have other processors see this thread's reads and writes so far before any later one.");
}
