/// Helpers that the bindings share: dtype names, array arguments and results, and releasing the GIL.
///
/// A *reducer* is the object that Python calls to sum the gradients of one parameter. It stores each gradient as an
/// immutable *block*. The *core* is the C++ library in namespace `gq`, which does not depend on Python.
#pragma once

#include <nanobind/nanobind.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

#include "gradquorum/dtype.hpp"
#include "gradquorum/pool.hpp"

namespace nb = nanobind;
namespace gq = gradquorum;

/// A reducer's configuration (dtypes, reduction and number of threads), parsed from Python's arguments.
struct BoundSpec {
  gq::Spec spec;         ///< The core's configuration. A complex dtype is replaced by its real part's dtype.
  bool complex = false;  ///< Whether the dtype is complex. The core sees one complex element as two floats.

  /// Throws std::invalid_argument for an unknown name or an unsupported combination.
  BoundSpec(std::string_view dtype, std::string_view accumulate, std::string_view reduction, std::size_t num_threads);

  /// Returns how many of the core's elements make up one NumPy element.
  std::size_t parts() const { return complex ? 2 : 1; }
};

/// Releases the GIL for its lifetime, unless the interpreter is about to shut down.
///
/// CPython before 3.14 ends any daemon thread that asks for the GIL during shutdown, by unwinding the thread's stack.
/// This class asks for the GIL in its destructor, and unwinding out of a destructor aborts the process. To prevent
/// that, end_calls() runs at the start of shutdown, and waits until every `Unlocked` object has been destroyed. An
/// `Unlocked` that is created after that point does not release the GIL.
class Unlocked {
 public:
  Unlocked();
  ~Unlocked();
  Unlocked(const Unlocked&) = delete;
  Unlocked& operator=(const Unlocked&) = delete;

  /// The `atexit` handler. Requires the GIL.
  static void end_calls();

 private:
  PyThreadState* state_ = nullptr;  ///< The thread state to restore, or null if the GIL was kept.
};

/// Releases the GIL for its lifetime, but only for large jobs, because reacquiring it can take milliseconds.
class UnlockedFor {
 public:
  /// `bytes` is the amount of data that the job processes.
  explicit UnlockedFor(std::size_t bytes) {
    if (bytes > locked_bytes) unlocked_.emplace();
  }

  /// For a job that copies or adds `num_rows` rows of `bytes` in all, and finds each row by its id. Up to about 50
  /// microseconds it keeps the GIL, because a handover among many threads costs more.
  UnlockedFor(std::size_t bytes, std::size_t num_rows) {
    if (bytes + num_rows * bytes_per_id > locked_row_bytes) unlocked_.emplace();
  }

 private:
  static constexpr std::size_t locked_bytes = 8192;         ///< The cheapest job of this size takes a microsecond.
  static constexpr std::size_t locked_row_bytes = 1 << 18;  ///< Copying this much takes about 25 microseconds.
  static constexpr std::size_t bytes_per_id = 64;           ///< Sorting or fetching an id costs about a cache line.
  std::optional<Unlocked> unlocked_;                        ///< Set only for large jobs.
};

/// A read-only, zero-copy view that keeps a NumPy array's buffer alive. Hold the GIL to create, move or destroy it.
class ArrayIn {
 public:
  ArrayIn() = default;
  ~ArrayIn();
  ArrayIn(ArrayIn&& other) noexcept;
  ArrayIn& operator=(ArrayIn&&) = delete;
  ArrayIn(const ArrayIn&) = delete;
  ArrayIn& operator=(const ArrayIn&) = delete;

  /// Acquires an array's buffer. Returns false, without a Python error, if it has no C-contiguous buffer.
  bool hold(nb::handle array);

  const void* data() const { return view_.buf; }                                        ///< First element.
  std::size_t ndim() const { return static_cast<std::size_t>(view_.ndim); }              ///< Number of dims.
  std::size_t dim(std::size_t i) const { return static_cast<std::size_t>(view_.shape[i]); }  ///< Size of a dim.
  std::size_t num_bytes() const { return static_cast<std::size_t>(view_.len); }          ///< Total size.
  /// Returns whether the elements have this type, are in native byte order, and are aligned to the type's size.
  bool is_of(gq::DType type, bool complex) const;

 private:
  Py_buffer view_{};  ///< `view_.obj` is null if no buffer is held.
};

/// A writable view that keeps a Python object's buffer alive. Creating and destroying it requires the GIL.
class WritableBytes {
 public:
  /// Throws nb::python_error if the object has no contiguous, writable buffer.
  explicit WritableBytes(nb::handle object);
  ~WritableBytes();
  WritableBytes(const WritableBytes&) = delete;
  WritableBytes& operator=(const WritableBytes&) = delete;

  unsigned char* data() const { return static_cast<unsigned char*>(view_.buf); }    ///< First byte.
  std::size_t size() const { return static_cast<std::size_t>(view_.len); }          ///< Number of bytes.

 private:
  Py_buffer view_{};  ///< The held buffer.
};

/// Returns whether an object is exactly a numpy.ndarray, or passes is_tensor_memory(). Subclasses of ndarray are
/// excluded, because their attributes may disagree with their buffer.
bool is_plain_array(nb::handle object);

/// Returns whether an object is a TensorMemory, our zero-copy view of a framework's tensor (see tensors.cpp).
bool is_tensor_memory(nb::handle object);

/// A contiguous CPU tensor, seen as a matrix whose rows are along its first dim. A scalar has one row. It keeps the tensor alive.
struct TensorMatrix {
  nb::object tensor;     ///< Owns the memory.
  void* data;            ///< First element.
  gq::DType type;        ///< i64, f32 or f64.
  std::size_t num_rows;  ///< The size of the first dim.
  std::size_t width;     ///< The product of the other sizes.

  std::size_t num_bytes() const { return num_rows * width * gq::item_bytes(type); }  ///< Total size.
};

/// Returns a view of a framework's tensor, or nothing if it is unsupported, empty or misaligned (see tensors.cpp).
std::optional<TensorMatrix> matrix_of(nb::handle tensor);

/// Returns a view of a contiguous, aligned NumPy array of this type (bfloat16 as uint16). For any other object, throws
/// a TypeError. `what` is the argument's name, for the error message.
ArrayIn array_arg(const char* what, nb::handle array, gq::DType type, bool complex = false);

/// Returns a view of an array of ids, which must be int64 [n].
ArrayIn ids_arg(nb::handle array);

/// Copies memory into a new buffer.
gq::Buffer copied(const void* from, std::size_t bytes);

/// Returns a pointer that keeps the array alive. Any thread may drop the pointer, because its deleter acquires the GIL.
std::shared_ptr<const void> hold_reference(ArrayIn array);

/// Wraps a buffer in a Python object that owns it and exports it as writable bytes. Requires the GIL.
nb::object to_python(gq::Buffer buffer);

/// Returns the buffer inside an object from to_python().
gq::Buffer& memory_in(nb::handle owner);

/// The shape of a result. It is stored on the stack, because every `take_grad` call creates several shapes.
class Dims {
 public:
  static constexpr std::size_t most = 64;  ///< The maximum number of dims, as in NumPy.

  Dims() {}  // Unused entries stay uninitialized.
  Dims(std::size_t size) { push_back(size); }  // NOLINT: implicit, so that `n` can be passed for the shape [n].

  /// Appends a dimension. Throws if there are too many.
  void push_back(std::size_t size) {
    if (size_ == most) throw nb::value_error("shape: more than 64 dims");
    sizes_[size_++] = size;
  }
  std::size_t size() const { return size_; }                             ///< Number of dims.
  std::size_t& operator[](std::size_t i) { return sizes_[i]; }            ///< Size of a dim.
  const std::size_t& operator[](std::size_t i) const { return sizes_[i]; }  ///< Size of a dim.
  const std::size_t* begin() const { return sizes_; }                    ///< Iterator to the first dim.
  const std::size_t* end() const { return sizes_ + size_; }              ///< Iterator past the last dim.

 private:
  std::size_t sizes_[most];  ///< Only the first size_ entries are valid.
  std::size_t size_ = 0;     ///< Number of dims.
};

/// Returns a NumPy array that owns `buffer`. bfloat16 is represented as uint16. Requires the GIL.
nb::object array_on(gq::Buffer buffer, gq::DType type, bool complex, const Dims& shape);

/// Converts a sequence of integers to a shape. `with_rows` prepends a 0 as a placeholder for the number of rows. Throws
/// for negative sizes and for too many dimensions.
Dims to_shape(nb::handle shape, bool with_rows = false);

/// Returns the product of the dims, starting at index `from`. Throws std::bad_alloc on overflow.
std::size_t product(const Dims& shape, std::size_t from);

/// A copy of the Python list of blocks (stored gradients) that a reducer sums.
///
/// The copy is needed because the original list could change while the GIL is released.
/// `Core` is the C++ type of a block, and `Bound` is the type that wraps it for Python.
template <class Bound, class Core>
class Log {
 public:
  /// Throws a TypeError unless every item is a `Bound`.
  explicit Log(nb::handle blocks) {
    items_ = nb::steal(PySequence_Tuple(blocks.ptr()));
    if (!items_.is_valid()) throw nb::python_error();
    const Py_ssize_t size = PyTuple_Size(items_.ptr());
    pointers_.reserve(static_cast<std::size_t>(size));
    for (Py_ssize_t i = 0; i < size; ++i) {
      const Bound* block = nullptr;
      if (!nb::try_cast<const Bound*>(nb::handle(PyTuple_GetItem(items_.ptr(), i)), block, false) || block == nullptr)
        throw nb::type_error("blocks: expected blocks made by a reducer of this kind");
      pointers_.push_back(&block->core);
    }
  }
  const Core* const* data() const { return pointers_.data(); }  ///< The blocks, in the list's order.
  std::size_t size() const { return pointers_.size(); }         ///< Number of blocks.

 private:
  nb::object items_;                   ///< Owns the blocks.
  std::vector<const Core*> pointers_;  ///< The C++ block inside each Python object.
};

void find_numpy();                  ///< Loads NumPy's array type and C API. It must run before any binding is called.
void bind_tensors(nb::module_& m);  ///< TensorMemory, coo_memory.
void bind_sparse(nb::module_& m);  ///< SparseReducer, SparseBlock.
void bind_dense(nb::module_& m);   ///< DenseReducer, DenseBlock.
void bind_table(nb::module_& m);   ///< update_rows, gather_rows, and functions for EmbeddingBag, Adam, keyed tables.
void bind_keras(nb::module_& m);   ///< define_keras_operations, num_keras_updates.
void bind_session(nb::module_& m);  ///< define_session_kernel, count_tickets.
void bind_references(nb::module_& m);  ///< hash_references.
void bind_memory(nb::module_& m);  ///< trim_memory, memory_stats, set_memory_cap.
