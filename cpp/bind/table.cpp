/// The Python bindings for embedding tables: optimizer updates, lookups, EmbeddingBag sums, and the hash index of keyed
/// (dynamic) tables. bind_table(), at the end, describes each function.
///
/// The classes named `...In` validate Python arguments, and keep their memory alive during one call.
#include <nanobind/ndarray.h>
#include <nanobind/stl/string_view.h>

#include <algorithm>
#include <atomic>
#include <deque>
#include <optional>
#include <type_traits>
#include <utility>
#include <vector>

#include "common.hpp"
#include "gradquorum/adam.hpp"
#include "gradquorum/bags.hpp"
#include "gradquorum/keyed.hpp"
#include "gradquorum/table.hpp"

namespace {

gq::Rule rule_of(std::string_view name) {
  if (name == "sgd") return gq::Rule::sgd;
  if (name == "adagrad") return gq::Rule::adagrad;
  if (name == "rowwise_adagrad") return gq::Rule::rowwise_adagrad;
  if (name == "adam") return gq::Rule::adam;
  if (name == "momentum") return gq::Rule::momentum;
  throw nb::value_error("rule: no such rule");
}

/// A table argument: a matrix [rows, width] of float32 or float64.
struct TableIn {
  explicit TableIn(nb::handle table) : type(type_of(table)), array(array_arg("table", table, type)) {
    if (array.ndim() != 2) throw nb::value_error("table: expected a matrix");
  }

  const gq::DType type;  ///< The element type.
  const ArrayIn array;   ///< The table's memory.

 private:
  static gq::DType type_of(nb::handle table) {
    ArrayIn array;
    return array.hold(table) && array.is_of(gq::DType::f64, false) ? gq::DType::f64 : gq::DType::f32;
  }
};

/// Returns whether an array has the shape [num_rows, width].
bool has_shape(const ArrayIn& array, std::size_t num_rows, std::size_t width) {
  return array.ndim() == 2 && array.dim(0) == num_rows && array.dim(1) == width;
}

/// An array argument that is modified in place.
class ArrayInOut {
 public:
  ArrayInOut(const char* what, nb::handle array, gq::DType type, std::size_t num_rows, std::size_t width)
      : read_(array_arg(what, array, type)), written_(array) {
    if (!has_shape(read_, num_rows, width) || written_.data() != read_.data() || written_.size() != read_.num_bytes())
      throw nb::value_error("state: the shape does not match the table");
  }
  void* data() const { return written_.data(); }  ///< First element.

 private:
  const ArrayIn read_;           ///< Provides the type and shape.
  const WritableBytes written_;  ///< Guarantees that the array is writable.
};

/// The first six arguments are the fields of `gq::Update`, with the rule given by name.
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

bool overlap(const TensorMatrix& one, const TensorMatrix& other) {
  const auto first = reinterpret_cast<std::uintptr_t>(one.data), second = reinterpret_cast<std::uintptr_t>(other.data);
  return first < second + other.num_bytes() && second < first + one.num_bytes();
}

/// The updates of one optimizer step. It reads a framework's tensors directly, because converting and validating them
/// in Python takes longer than updating a few hundred rows.
class UpdateBatch {
 public:
  /// Adds a parameter. Returns false, and adds nothing, if a tensor is unsupported or an id is outside the table.
  bool add(nb::handle parameter, nb::list state, nb::handle indices, nb::handle gradient) {
    const std::optional<TensorMatrix> rows = matrix_of(parameter), values = matrix_of(gradient);
    if (!rows || !values || rows->type == gq::DType::i64 || values->type != rows->type) return false;
    if (values->width != rows->width || overlap(*rows, *values)) return false;
    Task task{*rows, *values, {}, {}};
    for (const nb::handle tensor : state) {
      const std::optional<TensorMatrix> column = matrix_of(tensor);
      if (!column || column->type != rows->type || column->num_rows != rows->num_rows) return false;
      task.state.push_back(*column);
    }
    if (indices.is_none()) {
      if (values->num_rows != rows->num_rows) return false;
    } else {
      task.ids = matrix_of(indices);
      if (!task.ids || task.ids->type != gq::DType::i64 || task.ids->num_rows * task.ids->width != values->num_rows)
        return false;
      const auto* const ids = static_cast<const std::uint64_t*>(task.ids->data);  // A negative id is huge as unsigned.
      if (*std::max_element(ids, ids + values->num_rows) >= rows->num_rows) return false;
    }
    tasks_.push_back(std::move(task));
    return true;
  }

  /// Applies one `RowUpdate` to each parameter, in order, and empties the batch.
  void run(nb::list given, std::size_t num_threads) {
    const std::vector<Task> tasks = std::exchange(tasks_, {});
    if (given.size() != tasks.size()) throw nb::value_error("updates: expected one for each parameter");
    std::vector<std::pair<gq::Update, gq::Table>> jobs;
    std::size_t num_bytes = 0;
    for (const Task& task : tasks) {
      const nb::object fields = given[jobs.size()];
      const auto number = [&](int place) { return nb::cast<double>(fields[place]); };
      const nb::object rule = fields[0];
      const gq::Update update{rule_of(nb::cast<std::string_view>(rule)), number(1), number(2), number(3), number(4), number(5)};
      jobs.emplace_back(update, table_of(task, update.rule));
      num_bytes += task.values.num_bytes();
    }
    const UnlockedFor unlocked(num_bytes);
    for (std::size_t i = 0; i < tasks.size(); ++i) {
      const Task& task = tasks[i];
      const auto* const ids = task.ids ? static_cast<const std::int64_t*>(task.ids->data) : nullptr;
      gq::update_table(jobs[i].first, jobs[i].second, ids, task.values.data, task.values.num_rows, num_threads);
    }
  }

 private:
  struct Task {
    TensorMatrix rows, values;        ///< The parameter, and its gradient's rows.
    std::optional<TensorMatrix> ids;  ///< Nothing for a dense gradient.
    std::vector<TensorMatrix> state;  ///< The optimizer's state.
  };

  static gq::Table table_of(const Task& task, gq::Rule rule) {
    gq::Table table{task.rows.type, task.rows.num_rows, task.rows.width, task.rows.data, {nullptr, nullptr}};
    if (task.state.size() != gq::num_states(rule)) throw nb::value_error("state: not as many arrays as the rule has");
    for (std::size_t i = 0; i < task.state.size(); ++i) {
      if (task.state[i].width != gq::state_width(rule, i, table.width))
        throw nb::value_error("state: the shape does not match the table");
      table.state[i] = task.state[i].data;
    }
    return table;
  }

  std::vector<Task> tasks_;  ///< Guarded by: the GIL
};

nb::object gather_rows(nb::handle rows, nb::handle indices, std::size_t num_threads) {
  const TableIn table(rows);
  const ArrayIn ids = ids_arg(indices);
  Dims shape(ids.dim(0));
  shape.push_back(table.array.dim(1));
  const std::size_t row_bytes = gq::checked_mul(shape[1], gq::item_bytes(table.type));
  gq::Buffer out;
  {
    const UnlockedFor unlocked(gq::checked_mul(shape[0], row_bytes), shape[0]);
    out = gq::gather_table(table.array.data(), table.array.dim(0), row_bytes, static_cast<const std::int64_t*>(ids.data()),
                           shape[0], num_threads);
  }
  return array_on(std::move(out), table.type, false, shape);
}

/// Returns the elements of an int64 array.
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

nb::tuple merge_rows(nb::handle indices, nb::handle matrix, std::size_t num_threads) {
  const ArrayIn ids = ids_arg(indices);
  const std::size_t count = ids.dim(0);
  nb::ndarray<nb::ro, nb::ndim<2>, nb::device::cpu> rows;
  if (!is_plain_array(matrix) || !nb::try_cast(matrix, rows, false) ||
      (rows.dtype() != nb::dtype<float>() && rows.dtype() != nb::dtype<double>()) ||
      reinterpret_cast<std::uintptr_t>(rows.data()) % rows.itemsize() != 0)
    throw nb::type_error("rows: expected an aligned matrix of float32 or float64");
  if (rows.shape(0) != count) throw nb::value_error("rows: expected one for each id");
  const std::size_t width = rows.shape(1);
  const std::int64_t gap = count > 1 && width > 0 ? rows.stride(0) - static_cast<std::int64_t>(width) : 0;
  if (gap < 0 || (count > 0 && width > 1 && rows.stride(1) != 1))
    throw nb::value_error("rows: expected contiguous rows at ascending addresses");
  const gq::DType type = rows.itemsize() == sizeof(float) ? gq::DType::f32 : gq::DType::f64;
  gq::IdGroups groups;
  gq::Buffer sums;
  {
    const UnlockedFor unlocked(rows.nbytes());
    groups = gq::group_ids(ints(ids), count);
    sums = gq::sum_bags({type, rows.data(), count, width, groups.order.as<std::int64_t>(), nullptr, count,
                         groups.bounds.as<std::int64_t>(), groups.size, static_cast<std::size_t>(gap)},
                        num_threads);
  }
  Dims shape(groups.size);
  shape.push_back(width);
  return nb::make_tuple(array_on(std::move(groups.distinct), gq::DType::i64, false, groups.size),
                        array_on(std::move(sums), type, false, shape));
}

/// A table argument for Adam: the weight and its two moments (`AdamTable` in `dense_adam.py`).
class AdamTableIn {
 public:
  explicit AdamTableIn(const nb::tuple& arrays) {
    if (arrays.size() != 3) throw nb::value_error("table: expected a weight and two moments");
    const TableIn in(arrays[0]);
    for (std::size_t i = 0; i < 3; ++i) held_[i].emplace("table", arrays[i], in.type, in.array.dim(0), in.array.dim(1));
    table = {in.type, in.array.dim(0), in.array.dim(1), held_[0]->data(), {held_[1]->data(), held_[2]->data()}};
  }

  /// Returns a view of a gradient, after checking that its shape is [num_rows, table.width].
  ArrayIn gradient(nb::handle array, std::size_t num_rows) const {
    ArrayIn values = array_arg("values", array, table.type);
    if (!has_shape(values, num_rows, table.width)) throw nb::value_error("values: expected one row for each id");
    return values;
  }

  /// Calls work(T{}) with the table's element type T. `work` processes `num_rows` rows. A large job releases the GIL.
  template <class Work>
  auto run(std::size_t num_rows, Work&& work) const {
    const UnlockedFor unlocked(num_rows * table.width * gq::item_bytes(table.type));
    return table.type == gq::DType::f32 ? work(float{}) : work(double{});
  }

  gq::Table table;  ///< Raw pointers to the arrays, for the kernels.

 private:
  std::optional<ArrayInOut> held_[3];  ///< Keeps the arrays alive.
};

/// A backlog argument (`Backlog` in `dense_adam.py`). A row's Adam steps can be deferred until the row is needed. The
/// *backlog* records the steps since all rows were last up to date. It consists of two arrays:
///
/// - `last[row]` counts the steps that have been applied to the row. `last[num_rows]` is the total number of steps.
/// - `plans[i]` holds the coefficients that apply the remaining steps to a row that has had i steps.
class BacklogIn {
 public:
  BacklogIn(const gq::Table& table, nb::handle last, nb::handle plans)
      : BacklogIn(table, last, plans, array_arg("last", last, gq::DType::i32), array_arg("plans", plans, gq::DType::f64)) {}

  /// `numbers` is a typed view of `last`, and `matrix` is a typed view of `plans`. They are used only for validation.
  BacklogIn(const gq::Table& table, nb::handle last, nb::handle plans, const ArrayIn& numbers, const ArrayIn& matrix)
      : last_(last), plans_(plans), num_rows_(table.num_rows) {
    const std::size_t plan_bytes = table.type == gq::DType::f32 ? sizeof(gq::Plan<float>) : sizeof(gq::Plan<double>);
    const std::size_t capacity = plans_.size() / plan_bytes;
    if (numbers.data() != last_.data() || last_.size() / sizeof(std::int32_t) != num_rows_ + 1 ||
        matrix.data() != plans_.data() || !has_shape(matrix, capacity, plan_bytes / sizeof(double)))
      throw nb::value_error("backlog: the shapes do not match the table");
    auto* const made = reinterpret_cast<std::int32_t*>(last_.data());
    backlog = {made, plans_.data(), capacity, static_cast<std::size_t>(made[num_rows_])};
    if (backlog.num_steps > capacity) throw nb::value_error("backlog: expected no more steps than plans");
  }

  /// Writes the total number of steps back to Python's array. This happens in the native call that changes the rows, so
  /// Ctrl-C cannot leave the rows and the total inconsistent.
  void commit() { backlog.last[num_rows_] = static_cast<std::int32_t>(backlog.num_steps); }

  gq::Backlog backlog;  ///< Raw pointers to the arrays, for the kernels.

 private:
  const WritableBytes last_, plans_;  ///< Keeps the arrays alive.
  const std::size_t num_rows_;        ///< The table's number of rows.
};

gq::AdamStep adam_step_of(const nb::tuple& step) {
  double numbers[6];
  for (std::size_t i = 0; i < 6; ++i)
    if (step.size() != 6 || !nb::try_cast(nb::handle(step[i]), numbers[i])) throw nb::type_error("step: expected six numbers");
  return {numbers[0], numbers[1], numbers[2], numbers[3], numbers[4], numbers[5]};
}

void step_adam(nb::tuple numbers, nb::tuple arrays, nb::handle indices, nb::handle gradient, std::size_t num_threads) {
  const gq::AdamStep step = adam_step_of(numbers);
  const AdamTableIn in(arrays);
  const bool dense = indices.is_none();
  const ArrayIn ids = dense ? ArrayIn() : ids_arg(indices);
  const ArrayIn values = in.gradient(gradient, dense ? in.table.num_rows : ids.dim(0));
  in.run(in.table.num_rows, [&](auto zero) {
    const auto* const rows = static_cast<const decltype(zero)*>(values.data());
    if (dense) gq::step_adam(step, in.table, rows, num_threads);
    else gq::step_adam(step, in.table, ints(ids), rows, ids.dim(0), num_threads);
  });
}

/// Like UpdateBatch, for Adam with dense gradients.
class AdamBatch {
 public:
  /// Adds a parameter. Returns false, and adds nothing, if a tensor is unsupported.
  bool add(nb::object weight, nb::object mean, nb::object square, nb::object gradient, nb::object count) {
    Entry entry{std::move(weight), std::move(mean), std::move(square), std::move(gradient), std::move(count)};
    if (!task_of(entry) || !scalar_of(entry.count)) return false;
    entries_.push_back(std::move(entry));
    return true;
  }

  /// Increments each parameter's step count, and returns the new counts.
  nb::list count_steps() {
    nb::list counts;
    for (const Entry& entry : std::vector<Entry>(entries_)) {
      const TensorMatrix count = unchanged(scalar_of(entry.count));
      const auto increment = [](auto* number) {
        const double next = static_cast<double>(*number) + 1;
        *number = static_cast<std::remove_pointer_t<decltype(number)>>(next);
        return next;
      };
      counts.append(count.type == gq::DType::f32 ? increment(static_cast<float*>(count.data))
                                                 : increment(static_cast<double*>(count.data)));
    }
    return counts;
  }

  /// Applies one `AdamStep` to each parameter, and empties the batch.
  void run(nb::list given, std::size_t num_threads) {
    const std::vector<Entry> entries = std::exchange(entries_, {});
    std::vector<gq::AdamStep> steps;
    for (const nb::handle step : nb::tuple(given)) {
      if (!nb::isinstance<nb::tuple>(step)) throw nb::type_error("step: expected six numbers");
      steps.push_back(adam_step_of(nb::borrow<nb::tuple>(step)));
    }
    if (steps.size() != entries.size()) throw nb::value_error("steps: expected one for each parameter");
    std::vector<gq::DenseAdamTask> tasks;
    std::size_t num_bytes = 0;
    for (std::size_t i = 0; i < entries.size(); ++i) {
      // Python code has run since `add`, and may have given a tensor other memory. So read the tensors again.
      tasks.push_back(unchanged(task_of(entries[i])));
      tasks.back().step = steps[i];
      num_bytes += tasks.back().num_bytes();
    }
    const UnlockedFor unlocked(num_bytes);
    gq::step_adam(tasks.data(), tasks.size(), num_threads);
  }

 private:
  struct Entry {
    nb::object weight, mean, square, gradient;  ///< Tensors of one shape and type.
    nb::object count;                           ///< The number of steps, a scalar tensor.
  };

  /// Returns a task without hyperparameters, or nothing if a tensor is unsupported.
  static std::optional<gq::DenseAdamTask> task_of(const Entry& entry) {
    const std::optional<TensorMatrix> rows = matrix_of(entry.weight);
    if (!rows || rows->type == gq::DType::i64) return {};
    const std::optional<TensorMatrix> others[] = {matrix_of(entry.mean), matrix_of(entry.square), matrix_of(entry.gradient)};
    for (const std::optional<TensorMatrix>& one : others)
      if (!one || one->type != rows->type || one->num_rows != rows->num_rows || one->width != rows->width || overlap(*rows, *one))
        return {};
    const gq::Table table{rows->type, rows->num_rows, rows->width, rows->data, {others[0]->data, others[1]->data}};
    return gq::DenseAdamTask{{}, table, others[2]->data};
  }

  /// Returns a view of a tensor with one real element, or nothing.
  static std::optional<TensorMatrix> scalar_of(nb::handle tensor) {
    std::optional<TensorMatrix> one = matrix_of(tensor);
    if (one && (one->type == gq::DType::i64 || one->num_rows * one->width != 1)) one.reset();
    return one;
  }

  template <class T>
  static T unchanged(std::optional<T> checked) {
    if (!checked) throw nb::value_error("step: a parameter or its state was replaced during the step");
    return std::move(*checked);
  }

  std::vector<Entry> entries_;  ///< Guarded by: the GIL
};

/// Returns `items[place]`, which must be a tuple of length `size`.
nb::tuple tuple_at(const nb::tuple& items, std::size_t place, std::size_t size) {
  const nb::object item = items[place];
  if (!nb::isinstance<nb::tuple>(item) || nb::borrow<nb::tuple>(item).size() != size)
    throw nb::type_error("tasks: expected a step, a table, a backlog, ids and values in each");
  return nb::borrow<nb::tuple>(item);
}

/// One table's arguments for defer_adam_many (`DeferTask` in `dense_adam.py`). The destructor calls
/// BacklogIn::commit(), so that this table's step is recorded even if another table's update throws.
struct DeferTaskIn {
  explicit DeferTaskIn(const nb::tuple& task)
      : step(adam_step_of(tuple_at(task, 0, 6))),
        in(tuple_at(task, 1, 3)),
        missed(in.table, tuple_at(task, 2, 2)[0], tuple_at(task, 2, 2)[1]),
        ids(ids_arg(task[3])),
        values(in.gradient(task[4], ids.dim(0))) {}
  ~DeferTaskIn() { missed.commit(); }

  const gq::AdamStep step;    ///< The hyperparameters.
  const AdamTableIn in;       ///< The table.
  BacklogIn missed;           ///< The backlog.
  const ArrayIn ids, values;  ///< The gradient.
};

/// Runs an Adam step on each table's touched rows, and defers the step for its other rows.
nb::list defer_adam_many(nb::tuple given, std::size_t num_threads) {
  std::deque<DeferTaskIn> held;
  std::vector<gq::DeferTask> tasks;
  std::size_t num_bytes = 0;
  for (std::size_t i = 0; i < given.size(); ++i) {
    DeferTaskIn& one = held.emplace_back(tuple_at(given, i, 5));
    tasks.push_back({one.step, one.in.table, &one.missed.backlog, ints(one.ids), one.values.data(), one.ids.dim(0)});
    num_bytes += one.values.num_bytes();
  }
  {
    const UnlockedFor unlocked(num_bytes);
    gq::defer_adam(tasks.data(), tasks.size(), num_threads);
  }
  nb::list done;
  for (const gq::DeferTask& task : tasks) done.append(task.done);
  return done;
}

void flush_deferred(nb::tuple arrays, nb::handle last, nb::handle plans, std::size_t num_threads) {
  const AdamTableIn in(arrays);
  BacklogIn missed(in.table, last, plans);
  in.run(in.table.num_rows,
         [&](auto zero) { gq::flush_deferred<decltype(zero)>(in.table, missed.backlog, num_threads); });
  missed.commit();
}

void flush_deferred_rows(nb::tuple arrays, nb::handle last, nb::handle plans, nb::handle indices) {
  const AdamTableIn in(arrays);
  const BacklogIn missed(in.table, last, plans);
  const ArrayIn ids = ids_arg(indices);
  in.run(ids.dim(0), [&](auto zero) {
    gq::flush_deferred_rows<decltype(zero)>(in.table, missed.backlog, ints(ids), ids.dim(0));
  });
}

nb::object current_rows(nb::tuple arrays, nb::handle last, nb::handle plans, nb::handle indices, std::size_t num_threads) {
  const AdamTableIn in(arrays);
  const BacklogIn missed(in.table, last, plans);
  const ArrayIn ids = ids_arg(indices);
  gq::Buffer out = in.run(ids.dim(0), [&](auto zero) {
    return gq::current_rows<decltype(zero)>(in.table, missed.backlog, ints(ids), ids.dim(0), num_threads);
  });
  Dims shape(ids.dim(0));
  shape.push_back(in.table.width);
  return array_on(std::move(out), in.table.type, false, shape);
}

/// `cells` holds the buckets of the hash index, and `salt` seeds its hash function. `entries` has one record per id
/// (`KeyEntry` in `keyed.hpp`). A used bucket holds an *entry number*, which is an index into `entries`.
/// `oldest` is a time, counted in updates of the table. An id that was last updated before that time has expired.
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
  if (written.data() != words.data() || written.size() != words.num_bytes())
    throw nb::value_error("cells: the array's buffer changed during the call");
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
        nb::arg("num_threads"),
        "Apply an optimizer step in place to the rows at `indices` and to their state. If `indices` is None, update "
        "all rows.");
  nb::class_<UpdateBatch>(m, "UpdateBatch", nb::is_final(), "Runs `update_rows` on many of a framework's tensors at once.")
      .def(nb::init<>())
      .def("add", &UpdateBatch::add, nb::arg("table"), nb::arg("state"), nb::arg("indices").none(), nb::arg("values"),
           "Validate and add a table. Return False if a tensor is unsupported, or an id is outside the table.")
      .def("run", &UpdateBatch::run, nb::arg("updates"), nb::arg("num_threads"),
           "Apply one `RowUpdate` to each table, and empty the batch.");
  m.def("gather_rows", &gather_rows, nb::arg("table"), nb::arg("indices"), nb::arg("num_threads"),
        "Return a copy of the table's rows at `indices`.");
  m.def("group_ids", &group_ids, nb::arg("indices"),
        "Group equal ids. Return the distinct ids in ascending order, each input id's index among them, the "
        "permutation that sorts the input, and the boundaries of the groups in that permutation.");
  m.def("sum_bags", &sum_bags, nb::arg("table"), nb::arg("indices"), nb::arg("bounds"), nb::arg("weights").none(),
        nb::arg("num_threads"),
        "Return the sum of each bag's rows, as `EmbeddingBag` does. Bag `i` is `indices[bounds[i]:bounds[i + 1]]`.");
  m.def("merge_rows", &merge_rows, nb::arg("indices"), nb::arg("rows"), nb::arg("num_threads"),
        "Return the distinct ids in ascending order, and the sum of each id's rows.");
  m.def("step_adam", &step_adam, nb::arg("step"), nb::arg("table"), nb::arg("indices").none(), nb::arg("values"),
        nb::arg("num_threads"),
        "Apply a dense Adam step to all rows, in place. If `indices` is given, the other rows get a zero gradient.");
  nb::class_<AdamBatch>(m, "AdamBatch", nb::is_final(), "Runs `step_adam` on many of a framework's tensors at once.")
      .def(nb::init<>())
      .def("add", &AdamBatch::add, nb::arg("weight"), nb::arg("mean"), nb::arg("square"), nb::arg("values"), nb::arg("count"),
           "Validate and add a parameter. Return False if a tensor is unsupported.")
      .def("count_steps", &AdamBatch::count_steps, "Increment each parameter's `count`, and return the new counts.")
      .def("run", &AdamBatch::run, nb::arg("steps"), nb::arg("num_threads"),
           "Apply one `AdamStep` to each parameter, and empty the batch.");
  m.def("defer_adam_many", &defer_adam_many, nb::arg("tasks"), nb::arg("num_threads"),
        "Apply an Adam step to the rows that each table's gradient touches, and defer the step for the other rows. "
        "Return a bool for each table, which is false if the step could not be deferred and was not applied.");
  m.def("flush_deferred", &flush_deferred, nb::arg("table"), nb::arg("last"), nb::arg("plans"), nb::arg("num_threads"),
        "Bring all rows up to date by applying their deferred Adam steps.");
  m.def("flush_deferred_rows", &flush_deferred_rows, nb::arg("table"), nb::arg("last"), nb::arg("plans"),
        nb::arg("indices"),
        "Bring the rows at `indices` up to date by applying their deferred Adam steps.");
  m.def("current_rows", &current_rows, nb::arg("table"), nb::arg("last"), nb::arg("plans"), nb::arg("indices"),
        nb::arg("num_threads"),
        "Return copies of the rows at `indices` with their deferred Adam steps applied. The table is unchanged.");
  m.def("find_keys", &find_keys, nb::arg("cells"), nb::arg("salt"), nb::arg("entries"), nb::arg("indices"), nb::arg("oldest"),
        "Look up ids in the hash index of a keyed table, and return two arrays. The first holds each id's entry "
        "number, or -1 if the id is missing. The second holds each id's row number in the table, or a value <= 0 if "
        "the id has no row or was last updated before `oldest`.");
  m.def("add_keys", &add_keys, nb::arg("cells"), nb::arg("salt"), nb::arg("indices"), nb::arg("numbers"),
        "Insert new ids into the hash index of a keyed table. `numbers` holds their entry numbers.");
  m.def("draw_uniform", &draw_uniform, nb::arg("key"), nb::arg("low"), nb::arg("span"), nb::arg("indices"), nb::arg("table"),
        nb::arg("slots"),
        "Fill the table's rows at `slots` with uniform random values between `low` and `low + span`. Each value "
        "depends only on `key`, the row's id in `indices`, and the column.");
  m.def(
      "fence", [] { std::atomic_thread_fence(std::memory_order_seq_cst); },
      "Issue a full memory fence: other threads see this thread's earlier reads and writes before its later ones.");
}
