/// The native kernels of Keras's optimizers, as operations of TensorFlow.
///
/// An operation's inputs are the flattened arguments of the Python function with its name, in `gradquorum/keras`.
/// A key for counting the calls and the number of threads follow. Each kernel checks all inputs before it writes.
#include "gradquorum/keras.hpp"

#include <nanobind/stl/string.h>

#include <iterator>
#include <mutex>
#include <unordered_map>

#include "common.hpp"
#include "tensorflow.hpp"

namespace gradquorum::keras {
namespace {

/// The number of updates by key. It shows whether TensorFlow has swapped the native kernels in.
struct UpdateCounts {
  std::mutex mutex;                                      ///< Held only for one access.
  std::unordered_map<std::int64_t, std::size_t> counts;  // Guarded by: mutex
};
UpdateCounts& update_counts = *new UpdateCounts;  // Never destroyed, because a daemon thread may train during exit.

/// One call of an operation. Each public method is a kernel, and reads the inputs in their order.
template <class T>
class Call {
 public:
  explicit Call(tf::Inputs& inputs) : inputs_(inputs) {
    const std::int64_t allowed = inputs.scalar<std::int64_t>(inputs.size() - 1, "num_threads");
    num_threads_ = ThreadPool::spare(static_cast<std::size_t>(allowed));  // Several tables are updated at once.
  }

  void sgd() {
    read_weights();
    const Slices<T> gradient = slices();
    keras::sgd(table_, gradient, scalar("learning_rate"), num_threads_);
  }

  void adagrad() {
    read_weights();
    read_slot(0);
    const Slices<T> gradient = slices();
    const T lr = scalar("learning_rate"), eps = scalar("epsilon");
    keras::adagrad(table_, gradient, lr, eps, num_threads_);
  }

  void rmsprop() {
    read_weights();
    double& scale = read_moment(0);
    const Slices<T> gradient = slices();
    const T lr = scalar("learning_rate");
    const double rho = scalar<double>("rho");
    keras::rmsprop(table_, scale, gradient, lr, rho, scalar("epsilon"), num_threads_);
    settle_plain_moments();
  }

  void sparse_adam() {
    read_weights();
    const AdamState state = adam_state();
    const Slices<T> gradient = slices(/*skip_negative=*/true);
    keras::adam(table_, state, gradient, adam_step(), num_threads_);
    settle_plain_moments();
  }

  void dense_adam() {
    read_weights();
    const AdamState state = adam_state();
    const T* const gradient = inputs_.array<T>(next_++, shape_, "the gradient");
    keras::dense_adam(table_, state, gradient, adam_step(), num_threads_);
  }

  void penalized_adagrad() {
    read_weights();
    read_slot(0);
    const Slices<T> gradient = slices(/*skip_negative=*/true);
    const T penalty = scalar("factor"), lr = scalar("learning_rate"), eps = scalar("epsilon");
    keras::penalized_adagrad(table_, gradient, penalty, lr, eps, num_threads_);
  }

  void penalized_adam() {
    read_weights();
    const AdamState state = adam_state();
    const Slices<T> gradient = slices(/*skip_negative=*/true);
    const T penalty = scalar("factor");
    AdamStep step = adam_step();
    step.penalty = penalty;
    keras::penalized_adam(table_, state, gradient, step, num_threads_);
    settle_plain_moments();
  }

  void decay() {
    read_weights();
    slices();  // A bad gradient must change nothing.
    keras::decay(table_, scalar("weight_decay"), num_threads_);
  }

  void settle_moment() {
    ++next_;  // The weights are not accessed, which could copy them.
    settle_next_moment();
  }

  void settle_adam() {
    settle_moment();
    settle_next_moment();
    ++next_;  // The lines in motion.
    rows_are_known() = false;
  }

 private:
  template <class U = T>
  U& scalar(const char* what) {
    return inputs_.scalar<U>(next_++, what);
  }

  /// Takes the table's shape from an input.
  void read_shape(std::size_t place) {
    shape_ = inputs_.shape(place);
    if (shape_.empty()) throw std::invalid_argument("the variable: expected rows, got a scalar");
    table_.type = std::is_same_v<T, float> ? DType::f32 : DType::f64;
    table_.num_rows = static_cast<std::size_t>(shape_[0]);
    table_.width = 1;
    for (std::size_t axis = 1; axis < shape_.size(); ++axis) table_.width *= static_cast<std::size_t>(shape_[axis]);
  }

  /// Reads the weights, and counts an update of them.
  void read_weights() {
    read_shape(next_);
    table_.rows = inputs_.array<T>(next_++, shape_, "the variable");
    const std::int64_t key = inputs_.scalar<std::int64_t>(inputs_.size() - 2, "key");
    const std::lock_guard<std::mutex> lock(update_counts.mutex);
    ++update_counts.counts[key];
  }

  void read_slot(std::size_t number) { table_.state[number] = inputs_.array<T>(next_++, shape_, "the optimizer's slot"); }

  /// Reads a `Moment`, and returns its scale.
  double& read_moment(std::size_t number) {
    read_slot(number);
    double& scale = scalar<double>("scale");
    if (!scalar<bool>("is_watched")) plain_scales_[number] = &scale;
    return scale;
  }

  /// Settles the moments that are not watched. The variables are still locked, so no read finds them scaled.
  void settle_plain_moments() {
    for (std::size_t i = 0; i < std::size(plain_scales_); ++i)
      if (plain_scales_[i] != nullptr) settle(static_cast<T*>(table_.state[i]), table_.size(), *plain_scales_[i], num_threads_);
  }

  /// Settles a `Moment`. The values of a settled one are not accessed.
  void settle_next_moment() {
    const std::size_t values = next_++;
    double& scale = scalar<double>("scale");
    ++next_;  // Whether it is watched.
    if (scale == 1) return;
    read_shape(values);
    settle(inputs_.array<T>(values, shape_, "the optimizer's slot"), table_.size(), scale, num_threads_);
  }

  /// Reads the last field of a `RowSet`. Only the stock operations use its other two.
  bool& rows_are_known() {
    next_ += 2;
    return scalar<bool>("is_known");
  }

  AdamState adam_state() {
    const tf::Shape words{static_cast<std::int64_t>(num_line_words(table_))};
    return {read_moment(0), read_moment(1), inputs_.array<std::uint64_t>(next_++, words, "the lines in motion"), rows_are_known()};
  }

  AdamStep adam_step() { return {scalar("learning_rate"), scalar("epsilon"), scalar<double>("beta_1"), scalar<double>("beta_2")}; }

  Slices<T> slices(bool skip_negative = false) {
    tf::Shape shape = shape_;
    shape[0] = inputs_.shape(next_).at(0);
    if (shape[0] > std::numeric_limits<std::int32_t>::max()) throw std::invalid_argument("the gradient: expected fewer than 2^31 ids");
    const std::int64_t* const ids = inputs_.array<std::int64_t>(next_++, {shape[0]}, "the gradient's ids");
    return {table_, ids, inputs_.array<T>(next_++, shape, "the gradient's values"), static_cast<std::size_t>(shape[0]), skip_negative};
  }

  tf::Inputs& inputs_;       ///< All inputs.
  std::size_t next_ = 0;     ///< The place of the next input to read.
  std::size_t num_threads_;  ///< The threads that this call may use.
  tf::Shape shape_;          ///< The shape of the weights and of each slot.
  Table table_;              ///< The weights and slots that have been read.

  double* plain_scales_[2] = {};  ///< The scale of each moment that is not watched, or null.
};

template <class T, void (Call<T>::*kernel)()>
void run(tf::Inputs& inputs) {
  (Call<T>(inputs).*kernel)();
}

/// Defines the operations for one dtype. Each number says how many of the first inputs are variables.
template <class T>
void define_operations(std::string prefix) {
  prefix = prefix + "_" + tf::data_type<T>().name + "_";
  tf::define_operation(prefix + "sgd", tf::compute<run<T, &Call<T>::sgd>, 1>);
  tf::define_operation(prefix + "adagrad", tf::compute<run<T, &Call<T>::adagrad>, 2>);
  tf::define_operation(prefix + "rmsprop", tf::compute<run<T, &Call<T>::rmsprop>, 4>);
  tf::define_operation(prefix + "sparse_adam", tf::compute<run<T, &Call<T>::sparse_adam>, 11>);
  tf::define_operation(prefix + "dense_adam", tf::compute<run<T, &Call<T>::dense_adam>, 11>);
  tf::define_operation(prefix + "penalized_adagrad", tf::compute<run<T, &Call<T>::penalized_adagrad>, 2>);
  tf::define_operation(prefix + "penalized_adam", tf::compute<run<T, &Call<T>::penalized_adam>, 11>);
  tf::define_operation(prefix + "decay", tf::compute<run<T, &Call<T>::decay>, 1>);
  tf::define_operation(prefix + "decay_in_place", tf::compute<run<T, &Call<T>::decay>, 1>);
  tf::define_operation(prefix + "settle_moment", tf::compute<run<T, &Call<T>::settle_moment>, 4>);
  tf::define_operation(prefix + "settle_adam", tf::compute<run<T, &Call<T>::settle_adam>, 11>);
}

std::string define_all_operations() {
  static bool has_started = false;  // Guarded by: the GIL
  // Another copy of this library has another address, so no name is ever defined twice.
  const std::string prefix = "Gradquorum" + std::to_string(reinterpret_cast<std::uintptr_t>(&has_started));
  if (!has_started) {
    tf::find_functions_for_operations();
    has_started = true;
    define_operations<float>(prefix);
    define_operations<double>(prefix);
  }
  return prefix;
}

std::size_t num_updates(std::int64_t key) {
  const std::lock_guard<std::mutex> lock(update_counts.mutex);
  return update_counts.counts[key];
}

}  // namespace
}  // namespace gradquorum::keras

void bind_keras(nb::module_& m) {
  m.def("define_keras_operations", &gq::keras::define_all_operations,
        "Define the operations PREFIX_DTYPE_NAME in the loaded TensorFlow, unless they exist, and return the prefix. "
        "Raise RuntimeError if TensorFlow lacks a function.");
  m.def("num_keras_updates", &gq::keras::num_updates, nb::arg("key"),
        "Return how often those operations have been called to update weights, with this key.");
}
