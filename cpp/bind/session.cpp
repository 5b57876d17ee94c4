/// The kernels of a sparse accumulator in a TensorFlow session. `tensorflow/session/native.py` builds their graph.
///
/// They are kernels of the stock operation PyFunc, each for one value of its attribute `token`. So any TensorFlow can
/// import the graph. Tensors hold numbers and never addresses, because a program can feed any of them.
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <map>
#include <mutex>
#include <set>

#include "common.hpp"
#include "gradquorum/log.hpp"
#include "gradquorum/tickets.hpp"
#include "tensorflow.hpp"

namespace gradquorum::session {
namespace {

using Time = TicketStore::Time;
using Store = std::shared_ptr<TicketStore>;
using tf::Shape;

/// The stores of the open sessions.
class Sessions {
 public:
  /// Opens a session, and returns its number.
  Time open() {
    const std::lock_guard<std::mutex> lock(mutex_);
    return stores_.try_emplace(TicketStore::now()).first->first;
  }

  /// Closes a session, and frees its gradients.
  void close(Time session) noexcept {
    const std::lock_guard<std::mutex> lock(mutex_);
    stores_.erase(session);
  }

  /// Returns an accumulator's store in a session. Throws std::invalid_argument if the session is not open.
  Store find(Time session, std::int64_t key) {
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto found = stores_.find(session);
    if (found == stores_.end()) throw std::invalid_argument("expected the number of an open session; do not feed it");
    auto& by_key = found->second;
    if (by_key.count(key) == 0) by_key.emplace(key, std::make_shared<TicketStore>());
    return by_key[key];
  }

  /// Records that the program has the handle of an accumulator's gate.
  void expose(std::int64_t key) {
    const std::lock_guard<std::mutex> lock(mutex_);
    exposed_.insert(key);
  }

  /// Returns whether `expose` was called for an accumulator.
  bool is_exposed(std::int64_t key) {
    const std::lock_guard<std::mutex> lock(mutex_);
    return exposed_.count(key) != 0;
  }

  /// Returns an accumulator's `TicketStore::count`, summed over the sessions.
  std::pair<std::size_t, std::size_t> count(std::int64_t key) {
    const std::lock_guard<std::mutex> lock(mutex_);
    std::pair<std::size_t, std::size_t> total;
    for (const auto& [session, by_key] : stores_) {
      if (by_key.count(key) == 0) continue;
      const auto [num_held, num_waiting] = by_key.at(key)->count();
      total = {total.first + num_held, total.second + num_waiting};
    }
    return total;
  }

 private:
  std::mutex mutex_;                                        ///< Held only for one access.
  std::map<Time, std::map<std::int64_t, Store>> stores_;  // Guarded by: mutex_
  std::set<std::int64_t> exposed_;                        // Guarded by: mutex_
};
Sessions& sessions = *new Sessions;  // Never destroyed, because a daemon thread may train during exit.

/// The Python function that words the error of an invalid gradient. It is set once, and never freed.
nb::handle explain;

/// Returns the number of elements in a row.
std::size_t width_of(const Shape& row) {
  std::size_t width = 1;
  for (const std::int64_t size : row) width = checked_mul(width, static_cast<std::size_t>(size));
  return width;
}

/// Returns whether two shapes agree from dimension `first` on, wherever both have a known size.
bool agree(const Shape& a, const Shape& b, std::size_t first) {
  for (std::size_t i = first; i < std::min(a.size(), b.size()); ++i)
    if (a[i] != -1 && b[i] != -1 && a[i] != b[i]) return false;
  return true;
}

/// Returns whether NumPy could hold rows of this shape. Without elements, they can be of any size in TensorFlow.
bool fits_numpy(const Shape& row) {
  double size = 1;
  for (const std::int64_t length : row) size *= static_cast<double>(std::max<std::int64_t>(length, 1));
  return std::count(row.begin(), row.end(), 0) != 0 ? size <= 0x1p24 : size < 0x1p60;
}

/// Owns one session's number. TensorFlow keeps a stateful kernel for exactly as long as its session.
class PrivateSession {
 public:
  explicit PrivateSession(const std::vector<std::int64_t>&) {}
  ~PrivateSession() { sessions.close(number_); }
  PrivateSession(const PrivateSession&) = delete;
  PrivateSession& operator=(const PrivateSession&) = delete;

  /// () -> (session)
  void open(tf::Inputs&, tf::Outputs& outputs) const { outputs.copy<Time>(0, {}, &number_); }

 private:
  const Time number_ = sessions.open();  ///< The session's number.
};

/// One operation of an accumulator. Each public method is a kernel, whose first input is the session's number.
class Operation {
 public:
  /// Reads the fields of `_Settings` in `native.py`.
  explicit Operation(const std::vector<std::int64_t>& settings) : settings_(settings) {
    key_ = settings.at(0);
    spec_.storage = spec_.accumulate = settings.at(1) == tf::data_type<double>().code ? DType::f64 : DType::f32;
    spec_.reduction = static_cast<Reduction>(std::clamp<std::int64_t>(settings.at(2), 0, 3));
    spec_.num_threads = static_cast<std::size_t>(std::max<std::int64_t>(settings.at(3), 1));
    has_shape_ = settings.at(4) != 0;
    for (std::size_t i = 6; i < settings.size(); ++i) declared_.push_back(settings[i]);
  }

  /// (session or 0) -> (session, owner). For 0, this opens a session, which lasts until `owner` is freed.
  void open_shared(tf::Inputs& inputs, tf::Outputs& outputs) const {
    const Time found = inputs.scalar<Time>(0, "the session"), number = found != 0 ? found : sessions.open();
    outputs.owner(1, number, [found, number] { if (found == 0) sessions.close(number); });
    outputs.copy<Time>(0, {}, &number);
  }

  /// (session, ids, values, shape, step) -> (ticket, a row of zeros whose shape the gate checks, step)
  void offer(tf::Inputs& inputs, tf::Outputs& outputs) const {
    const Store store = store_of(inputs);
    const Shape shape = inputs.shape(2);
    if (!has_valid_shapes(inputs, shape)) reject(inputs, *store);
    const bool is_flat = shape == Shape{0};  // This empty gradient fits any row shape.
    Shape row = is_flat ? store->row_shape().value_or(declared_row()) : Shape(shape.begin() + 1, shape.end());
    if (std::count(row.begin(), row.end(), -1) != 0) reject(inputs, *store);

    Gradient gradient;
    gradient.num_rows = static_cast<std::size_t>(shape[0]);
    gradient.width = width_of(row);
    gradient.ids = inputs.array<std::int64_t>(1, {shape[0]}, "the ids");
    if (spec_.storage == DType::f32) gradient.values = reinterpret_cast<unsigned char*>(inputs.array<float>(2, shape, "the values"));
    else gradient.values = reinterpret_cast<unsigned char*>(inputs.array<double>(2, shape, "the values"));
    Block block = make_block(spare_spec(), gradient);  // This copies, because a fed array may change later.
    if (!has_valid_ids(inputs, block)) reject(inputs, *store);

    Buffer zeros(checked_mul(gradient.width, sizeof(F16)));
    std::fill_n(zeros.bytes(), zeros.size(), 0);
    outputs.move(1, tf::float16_code, with_rows(1, row), std::move(zeros));
    const auto step = inputs.scalar<std::int64_t>(4, "local_step");
    outputs.copy<std::int64_t>(2, {}, &step);  // The gate must see the same step, but the input may be a changing variable.
    const Time ticket = store->offer(std::move(block), is_flat ? std::nullopt : std::optional(std::move(row)), step);
    outputs.owner(0, ticket, [store, ticket] { store->end_offer(ticket); });
  }

  /// (session, ticket, the gate's count before it got the ticket, and its count after that) -> ()
  void settle(tf::Inputs& inputs, tf::Outputs&) const {
    const bool has_risen = inputs.scalar<std::int32_t>(3, "the count") > inputs.scalar<std::int32_t>(2, "the count");
    const bool is_exposed = !has_risen && sessions.is_exposed(key_);  // Only a dropped gradient pays for this lock.
    store_of(inputs)->settle(*inputs.array<Time>(1, {1}, "the ticket"), has_risen, is_exposed);
  }

  /// (session, the gate's step) -> ()
  void note_step(tf::Inputs& inputs, tf::Outputs&) const {
    store_of(inputs)->note_step(inputs.scalar<std::int64_t>(1, "new_global_step"));
  }

  /// (session, num_required) -> (take, whether it skips the gate). Freeing `take` ends it, and keeps its round.
  void begin(tf::Inputs& inputs, tf::Outputs& outputs) const {
    const Store store = store_of(inputs);
    // The gate would crash the process, because it goes on after it has reported this error.
    if (!inputs.shape(1).empty()) throw std::invalid_argument("Argument num_required must be scalar");
    const bool is_valid = inputs.scalar<std::int32_t>(1, "num_required") >= 1;
    const auto [take, has_round] = store->begin_take(is_valid);  // The gate rejects any other quorum.
    outputs.owner(0, take, [store, take = take] { store->end_take(take, /*is_delivered=*/false); });
    outputs.copy<bool>(1, {}, &has_round);
  }

  /// (session, take, tickets) -> (indices, values, shape)
  void merge(tf::Inputs& inputs, tf::Outputs& outputs) const {
    const std::int64_t num_tickets = inputs.shape(2).at(0);
    const Time* const tickets = inputs.array<Time>(2, {num_tickets}, "the tickets");
    const auto round = store_of(inputs)->claim(take_of(inputs), tickets, static_cast<std::size_t>(num_tickets));
    std::vector<const Block*> log;
    std::optional<Shape> row;
    for (const auto& [ticket, held] : *round) {
      log.push_back(&held.block);
      if (!row) row = held.row_shape;
    }
    if (!row) row = declared_row();
    std::replace(row->begin(), row->end(), std::int64_t{-1}, std::int64_t{0});
    const auto num_gradients = static_cast<std::int64_t>(log.size());
    Merged merged = merge_log(spare_spec(), log.data(), log.size(), width_of(*row), num_gradients);

    const auto num_rows = static_cast<std::int64_t>(merged.num_rows);
    const int dtype = spec_.storage == DType::f32 ? tf::data_type<float>().code : tf::data_type<double>().code;
    const Shape table = with_rows(declared_.empty() ? -1 : declared_[0], *row);
    outputs.move(0, tf::data_type<std::int64_t>().code, {num_rows}, std::move(merged.ids));
    outputs.move(1, dtype, with_rows(num_rows, *row), std::move(merged.values));
    outputs.copy<std::int64_t>(2, {static_cast<std::int64_t>(table.size())}, table.data());
  }

  /// (session, take, *result) -> result. The graph has just checked that the run is alive.
  void deliver(tf::Inputs& inputs, tf::Outputs& outputs) const {
    for (std::size_t place = 2; place < inputs.size(); ++place) outputs.set(place - 2, inputs.tensor(place));
    store_of(inputs)->end_take(take_of(inputs), /*is_delivered=*/true);
  }

 private:
  static Shape with_rows(std::int64_t num_rows, Shape row) {
    row.insert(row.begin(), num_rows);
    return row;
  }

  static Time take_of(tf::Inputs& inputs) { return *inputs.array<Time>(1, {1}, "the take"); }

  /// Returns all elements of an int64 input.
  static Shape elements(tf::Inputs& inputs, std::size_t place) {
    const Shape shape = inputs.shape(place);
    const std::int64_t* const first = inputs.array<std::int64_t>(place, shape, "the ids and the shape");
    return {first, first + width_of(shape)};
  }

  Store store_of(tf::Inputs& inputs) const { return sessions.find(inputs.scalar<Time>(0, "the session"), key_); }

  Shape declared_row() const { return {declared_.begin() + (declared_.empty() ? 0 : 1), declared_.end()}; }

  /// Returns the spec with only the threads that are idle, because a run may have many accumulators.
  Spec spare_spec() const { return {spec_.storage, spec_.accumulate, spec_.reduction, ThreadPool::spare(spec_.num_threads)}; }

  /// Runs the checks of `check_sparse` that need no id. `shape` is that of the values.
  bool has_valid_shapes(tf::Inputs& inputs, const Shape& shape) const {
    if (!inputs.shape(4).empty() || shape.empty() || inputs.shape(1) != Shape{shape[0]}) return false;
    if (shape == Shape{0}) return true;
    if (shape.size() < declared_.size() || !agree(declared_, shape, 1)) return false;
    if (width_of(shape) == 0 && !fits_numpy({shape.begin() + 1, shape.end()})) return false;
    if (!has_shape_) return true;
    const Shape given = elements(inputs, 3);
    if (inputs.shape(3).size() != 1 || given.size() < declared_.size()) return false;
    const bool has_sizes = std::all_of(given.begin(), given.end(), [](std::int64_t size) { return size >= -1; });
    return has_sizes && agree(declared_, given, 0) && agree(given, shape, 1);
  }

  /// Returns whether a block's ids are inside the declared table, or else inside the gradient's own shape.
  bool has_valid_ids(tf::Inputs& inputs, const Block& block) const {
    if (block.num_rows == 0) return true;
    std::int64_t num_rows = declared_.empty() ? -1 : declared_[0];
    if (num_rows == -1 && has_shape_ && inputs.shape(3) != Shape{0}) num_rows = elements(inputs, 3).at(0);
    const std::int64_t* const ids = block.ids.as<std::int64_t>();
    return ids[0] >= 0 && (num_rows == -1 || ids[block.num_rows - 1] < num_rows);
  }

  /// Throws the error of an invalid gradient. Python words it, so that both stores say the same.
  [[noreturn]] void reject(tf::Inputs& inputs, const TicketStore& store) const {
    const auto input = [&inputs](std::size_t place) { return std::pair(inputs.shape(place), elements(inputs, place)); };
    const auto ids = input(1), given = input(3), step = input(4);
    const std::optional<Shape> row = store.row_shape();
    std::string message = "the gradient is invalid";
    if (const nb::gil_scoped_acquire gil; explain.is_valid()) {
      try {
        message = nb::cast<std::string>(explain(settings_, ids, inputs.shape(2), given, step, row));
      } catch (const nb::python_error& error) {
        message = message + ": " + error.what();
      }
    }
    throw std::invalid_argument(message);
  }

  const std::vector<std::int64_t> settings_;  ///< The attribute that the other members are read from.
  std::int64_t key_;                          ///< Identifies the accumulator within a session.
  Spec spec_;                                 ///< The dtype and the reduction.
  bool has_shape_;                            ///< Whether an offer's gradient has a shape.
  Shape declared_;                            ///< The accumulator's shape, with -1 for unknown sizes. Empty means any.
};

void define_kernel(const std::string& name, const nb::bytes& definition, nb::handle explain_gradient) {
  using Define = void(const char*);
  static const std::map<std::string, Define*> kernels = {
      {"open", tf::define_kernel<PrivateSession, &PrivateSession::open>},
      {"open_shared", tf::define_kernel<Operation, &Operation::open_shared>},
      {"offer", tf::define_kernel<Operation, &Operation::offer>},
      {"settle", tf::define_kernel<Operation, &Operation::settle>},
      {"note_step", tf::define_kernel<Operation, &Operation::note_step>},
      {"begin", tf::define_kernel<Operation, &Operation::begin>},
      {"merge", tf::define_kernel<Operation, &Operation::merge>},
      {"deliver", tf::define_kernel<Operation, &Operation::deliver>},
  };
  if (!explain.is_valid()) {
    tf::find_functions_for_kernels();
    explain = explain_gradient.inc_ref();
  }
  kernels.at(name)(definition.c_str());
}

}  // namespace
}  // namespace gradquorum::session

void bind_session(nb::module_& m) {
  m.def("define_session_kernel", &gq::session::define_kernel, nb::arg("name"), nb::arg("definition"), nb::arg("explain"),
        "Register a kernel in the loaded TensorFlow, for a serialized `KernelDef` without null bytes. `explain` words "
        "the error of an invalid gradient. Raise RuntimeError if TensorFlow lacks a function.");
  m.def(
      "expose_gate", [](std::int64_t key) { gq::session::sessions.expose(key); }, nb::arg("key"),
      "Record that the program has the handle of an accumulator's gate, and so may set its step unseen.");
  m.def(
      "count_tickets", [](std::int64_t key) { return gq::session::sessions.count(key); }, nb::arg("key"),
      "Return how many gradients an accumulator holds in all sessions, and how many of its takes wait.");
}
