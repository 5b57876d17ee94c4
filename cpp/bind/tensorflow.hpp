/// Defines operations and kernels in the TensorFlow of this process. No other file knows TensorFlow's C API.
///
/// The functions are looked up at run time, so one build serves all releases and needs none of their headers.
/// tests/keras/test_native.py compares these declarations with the installed headers.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <new>
#include <numeric>
#include <stdexcept>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include "gradquorum/pool.hpp"
#include "gradquorum/system.hpp"

namespace gradquorum::tf {

// TensorFlow's opaque types.
struct Context;
struct KernelBuilder;
struct Locks;
struct OpBuilder;
struct Status;
struct Tensor;

using Copy = void(Context*, Tensor*, Tensor*);  ///< Copies a variable whose memory is shared.
using Compute = void(void*, Context*);          ///< Runs a kernel.
using Release = void(void*, std::size_t, void*);  ///< Frees a tensor's memory.

/// The name of each function without `TF_`, and its type. These are what every kernel needs.
#define GRADQUORUM_TF_COMMON(X)                                                                                     \
  X(NewStatus, Status*())                                                                                           \
  X(DeleteStatus, void(Status*))                                                                                    \
  X(SetStatus, void(Status*, int, const char*))                                                                     \
  X(GetCode, int(const Status*))                                                                                    \
  X(Message, const char*(const Status*))                                                                            \
  X(NewKernelBuilder, KernelBuilder*(const char*, const char*, void* (*)(Context*), Compute*, void (*)(void*)))     \
  X(NumInputs, int(Context*))                                                                                       \
  X(GetInput, void(Context*, int, Tensor**, Status*))                                                               \
  X(OpKernelContext_Failure, void(Context*, Status*))                                                               \
  X(DeleteTensor, void(Tensor*))                                                                                    \
  X(TensorType, int(const Tensor*))                                                                                 \
  X(NumDims, int(const Tensor*))                                                                                    \
  X(Dim, std::int64_t(const Tensor*, int))                                                                          \
  X(TensorByteSize, std::size_t(const Tensor*))                                                                     \
  X(TensorData, void*(const Tensor*))

/// The functions for `define_operation`. TensorFlow 2.20 and 2.21 lack those for variables.
#define GRADQUORUM_TF_OPERATIONS(X)                                                                                 \
  X(NewOpDefinitionBuilder, OpBuilder*(const char*))                                                                \
  X(OpDefinitionBuilderAddAttr, void(OpBuilder*, const char*))                                                      \
  X(OpDefinitionBuilderAddInput, void(OpBuilder*, const char*))                                                     \
  X(OpDefinitionBuilderSetIsStateful, void(OpBuilder*, bool))                                                       \
  X(OpDefinitionBuilderSetShapeInferenceFunction, void(OpBuilder*, void (*)(Context*, Status*)))                    \
  X(RegisterOpDefinition, void(OpBuilder*, Status*))                                                                \
  X(RegisterKernelBuilder, void(const char*, KernelBuilder*, Status*))                                              \
  X(MaybeLockVariableInputMutexesInOrder, void(Context*, bool, bool, const int*, std::size_t, Copy*, Locks**, Status*)) \
  X(GetInputTensorFromVariable, void(Context*, int, bool, bool, bool, Copy*, Tensor**, Status*))                    \
  X(ReleaseVariableInputLockHolder, void(Locks*))

/// The functions for `define_kernel`.
#define GRADQUORUM_TF_KERNELS(X)                                                                                    \
  X(RegisterKernelBuilderWithKernelDef, void(const char*, const char*, KernelBuilder*, Status*))                    \
  X(OpKernelConstruction_GetAttrSize, void(Context*, const char*, std::int32_t*, std::int32_t*, Status*))           \
  X(OpKernelConstruction_GetAttrInt64List, void(Context*, const char*, std::int64_t*, int, Status*))                \
  X(OpKernelConstruction_Failure, void(Context*, Status*))                                                          \
  X(NumOutputs, int(Context*))                                                                                      \
  X(ExpectedOutputDataType, int(Context*, int))                                                                     \
  X(SetOutput, void(Context*, int, const Tensor*, Status*))                                                         \
  X(NewTensor, Tensor*(int, const std::int64_t*, int, void*, std::size_t, Release*, void*))

#define GRADQUORUM_TF_FUNCTIONS(X) GRADQUORUM_TF_COMMON(X) GRADQUORUM_TF_OPERATIONS(X) GRADQUORUM_TF_KERNELS(X)

#define GRADQUORUM_TF_DECLARE(name, ...) inline std::add_pointer_t<__VA_ARGS__> name = nullptr;
GRADQUORUM_TF_FUNCTIONS(GRADQUORUM_TF_DECLARE)
#undef GRADQUORUM_TF_DECLARE

/// The values of TF_Code that we use.
enum Code : int { ok = 0, invalid_argument = 3, resource_exhausted = 8, internal = 13 };

/// A value of TF_DataType, and its name.
struct DataType {
  int code;          ///< The value.
  const char* name;  ///< Its name in Python.
};

/// Returns the dtype whose elements are of type T.
template <class T>
constexpr DataType data_type() {
  if (std::is_same_v<T, float>) return {1, "float32"};
  if (std::is_same_v<T, double>) return {2, "float64"};
  if (std::is_same_v<T, bool>) return {10, "bool"};
  if (std::is_same_v<T, std::int32_t>) return {3, "int32"};
  static_assert(std::is_floating_point_v<T> || std::is_same_v<T, bool> || std::is_same_v<T, std::int32_t> || sizeof(T) == 8);
  return {9, "int64"};
}

/// The value of TF_DataType for float16.
inline constexpr int float16_code = 19;

/// Looks up a function, unless it is known. Throws std::runtime_error if it is missing.
template <class Function>
void find(Function*& function, const char* name) {
  if (function != nullptr) return;  // A kernel may be calling it.
  function = reinterpret_cast<Function*>(os::find_function(name, "libtensorflow_framework.so.2"));
  if (function == nullptr) throw std::runtime_error(std::string("does not export ") + name);
}

#define GRADQUORUM_TF_FIND(name, ...) find(name, "TF_" #name);
/// Looks up what `define_operation` needs.
inline void find_functions_for_operations() { GRADQUORUM_TF_COMMON(GRADQUORUM_TF_FIND) GRADQUORUM_TF_OPERATIONS(GRADQUORUM_TF_FIND) }
/// Looks up what `define_kernel` needs.
inline void find_functions_for_kernels() { GRADQUORUM_TF_COMMON(GRADQUORUM_TF_FIND) GRADQUORUM_TF_KERNELS(GRADQUORUM_TF_FIND) }
#undef GRADQUORUM_TF_FIND

template <class T>
using Owned = std::unique_ptr<T, void (*)(T*)>;

/// Throws std::runtime_error if a call has failed.
inline void check(const Owned<Status>& status) {
  if (GetCode(status.get()) != ok) throw std::runtime_error(Message(status.get()));
}

using Shape = std::vector<std::int64_t>;

/// Formats a shape as a Python list.
inline std::string to_string(const Shape& shape) {
  std::string text;
  for (const std::int64_t length : shape) text += (text.empty() ? "" : ", ") + std::to_string(length);
  return "[" + text + "]";
}

/// The inputs of one call of a kernel. The first ones are variables, which stay locked while this object exists.
///
/// A variable whose memory is shared is copied when it is first accessed, so no earlier read of it changes. So is one in
/// copy-on-read mode, which the graph should end first. The API's `sparse` access would avoid that, but it can wait for
/// a lock that it holds, and aborts the process if memory runs out.
class Inputs {
 public:
  Inputs(Context* context, std::size_t num_variables) : context_(context), num_variables_(num_variables) {
    for (int i = 0; i < NumInputs(context); ++i) tensors_.emplace_back(nullptr, DeleteTensor);
    if (size() < num_variables) throw std::invalid_argument("too few inputs");
    if (num_variables == 0) return;
    std::vector<int> places(num_variables);
    std::iota(places.begin(), places.end(), 0);
    Locks* locks = nullptr;
    MaybeLockVariableInputMutexesInOrder(context, /*do_lock=*/true, /*sparse=*/false, places.data(), places.size(), copy,
                                         &locks, status_.get());
    locks_.reset(locks);
    check(status_);
  }

  std::size_t size() const { return tensors_.size(); }  ///< Number of inputs.

  /// Returns the shape of an input.
  Shape shape(std::size_t place) {
    const Tensor* const input = tensor(place);
    Shape result;
    for (int axis = 0; axis < NumDims(input); ++axis) result.push_back(Dim(input, axis));
    return result;
  }

  /// Returns the elements of an input. Throws std::invalid_argument if it has another dtype or shape.
  template <class T>
  T* array(std::size_t place, const Shape& expected, const char* what) {
    if (TensorType(tensor(place)) != data_type<T>().code)
      throw std::invalid_argument(std::string(what) + ": expected the dtype " + data_type<T>().name + ", got another");
    if (shape(place) != expected)
      throw std::invalid_argument(std::string(what) + ": expected the shape " + to_string(expected) + ", got " + to_string(shape(place)));
    return static_cast<T*>(TensorData(tensor(place)));
  }

  /// Returns the element of a scalar input.
  template <class T>
  T& scalar(std::size_t place, const char* what) {
    return *array<T>(place, {}, what);
  }

  /// Returns an input.
  const Tensor* tensor(std::size_t place) {
    if (tensors_.at(place) == nullptr) {
      const int input = static_cast<int>(place);
      Tensor* found = nullptr;
      if (place < num_variables_)
        GetInputTensorFromVariable(context_, input, /*lock_held=*/true, /*isVariantType=*/false, /*sparse=*/false, copy, &found, status_.get());
      else
        GetInput(context_, input, &found, status_.get());
      tensors_[place].reset(found);
      check(status_);
      if (found == nullptr) throw std::runtime_error("a variable is not available");
    }
    return tensors_[place].get();
  }

 private:
  static void copy(Context*, Tensor* from, Tensor* to) noexcept {
    if (TensorByteSize(from) != 0) std::memcpy(TensorData(to), TensorData(from), TensorByteSize(from));
    DeleteTensor(from);
    DeleteTensor(to);
  }

  Context* const context_;                                      ///< The call.
  const std::size_t num_variables_;                             ///< Number of inputs that are variables.
  const Owned<Status> status_{NewStatus(), DeleteStatus};       ///< The result of the last call of the API.
  Owned<Locks> locks_{nullptr, ReleaseVariableInputLockHolder};  ///< Released after `tensors_`, which share memory.
  std::vector<Owned<Tensor>> tensors_;                          ///< Null until an input is accessed.
};

/// The outputs of one call of a kernel. Each method throws std::invalid_argument if the operation has no such output.
class Outputs {
 public:
  explicit Outputs(Context* context) : context_(context) {}

  /// Outputs a tensor.
  void set(std::size_t place, const Tensor* tensor) {
    const int output = static_cast<int>(place);
    if (output >= NumOutputs(context_) || ExpectedOutputDataType(context_, output) != TensorType(tensor))
      throw std::invalid_argument("the operation has other outputs than its kernel");
    SetOutput(context_, output, tensor, status_.get());
    check(status_);
  }

  /// Outputs a buffer without a copy. It must have at least the size of the tensor.
  void move(std::size_t place, int dtype, const Shape& shape, Buffer buffer) {
    auto owner = std::make_unique<Buffer>(std::move(buffer));
    const Buffer& memory = *owner;
    lend(place, dtype, shape, memory.bytes(), memory.size(), std::move(owner));
  }

  /// Outputs a copy of a scalar or a vector.
  template <class T>
  void copy(std::size_t place, const Shape& shape, const T* elements) {
    const std::size_t size = shape.empty() ? 1 : static_cast<std::size_t>(shape[0]);
    Buffer buffer(size * sizeof(T));
    std::copy_n(elements, size, buffer.as<T>());
    move(place, data_type<T>().code, shape, std::move(buffer));
  }

  /// Outputs `[number]`. Calls `on_release` exactly once: after the tensor's last use, or when the run or this call fails.
  template <class Callback>
  void owner(std::size_t place, std::int64_t number, const Callback& on_release) {
    struct Owner {
      alignas(64) std::int64_t number;  // TensorFlow would copy memory that is not aligned, and release it at once.
      Callback on_release;
      ~Owner() { on_release(); }
    };
    std::unique_ptr<Owner> owner(new (std::nothrow) Owner{number, on_release});
    if (owner == nullptr) {
      on_release();
      throw std::bad_alloc();
    }
    std::int64_t* const data = &owner->number;
    lend(place, data_type<std::int64_t>().code, {1}, data, sizeof number, std::move(owner));
  }

 private:
  template <class Owner>
  void lend(std::size_t place, int dtype, const Shape& shape, void* data, std::size_t num_bytes, std::unique_ptr<Owner> owner) {
    Release* const release = [](void*, std::size_t, void* held) { delete static_cast<Owner*>(held); };
    const int rank = static_cast<int>(shape.size());
    const Owned<Tensor> tensor(NewTensor(dtype, shape.data(), rank, data, num_bytes, release, owner.release()), DeleteTensor);
    if (tensor == nullptr) throw std::runtime_error("TensorFlow could not create a tensor");
    set(place, tensor.get());
  }

  Context* const context_;                                 ///< The call.
  const Owned<Status> status_{NewStatus(), DeleteStatus};  ///< The result of the last call of the API.
};

/// Calls `function`, and passes its exception to `report` as TensorFlow's error.
template <class Function>
void reporting_errors(void (*report)(Context*, Status*), Context* context, const Function& function) noexcept {
  const auto fail = [report, context](Code code, const char* message) {
    const Owned<Status> status(NewStatus(), DeleteStatus);
    SetStatus(status.get(), code, message);
    report(context, status.get());
  };
  try {
    function();
  } catch (const std::bad_alloc&) {
    fail(resource_exhausted, "out of memory");
  } catch (const std::logic_error& error) {
    fail(invalid_argument, error.what());
  } catch (const std::exception& error) {
    fail(internal, error.what());
  }
}

/// Runs a kernel of `define_operation`.
template <void (*kernel)(Inputs&), std::size_t num_variables>
void compute(void*, Context* context) noexcept {
  reporting_errors(OpKernelContext_Failure, context, [context] {
    Inputs inputs(context, num_variables);
    kernel(inputs);
  });
}

/// Defines a stateful operation for the CPU, with any inputs and no output. TensorFlow aborts if the name is taken.
inline void define_operation(const std::string& name, Compute* kernel) {
  const Owned<Status> status(NewStatus(), DeleteStatus);
  OpBuilder* const builder = NewOpDefinitionBuilder(name.c_str());
  OpDefinitionBuilderAddAttr(builder, "T: list(type)");
  OpDefinitionBuilderAddInput(builder, "inputs: T");
  OpDefinitionBuilderSetIsStateful(builder, true);
  OpDefinitionBuilderSetShapeInferenceFunction(builder, [](Context*, Status*) {});
  RegisterOpDefinition(builder, status.get());
  check(status);
  RegisterKernelBuilder(name.c_str(), NewKernelBuilder(name.c_str(), "CPU", nullptr, kernel, nullptr), status.get());
  check(status);
}

/// Registers a method as a kernel of the stock operation that a serialized KernelDef names.
///
/// TensorFlow creates a `Kernel` for each node in each session, from the integers in its attribute `_settings`.
template <class Kernel, void (Kernel::*method)(Inputs&, Outputs&) const>
void define_kernel(const char* definition) {
  const auto create = [](Context* context) noexcept {
    void* kernel = nullptr;
    reporting_errors(OpKernelConstruction_Failure, context, [&] {
      const Owned<Status> status(NewStatus(), DeleteStatus);
      std::int32_t size = 0, unused = 0;
      OpKernelConstruction_GetAttrSize(context, "_settings", &size, &unused, status.get());
      check(status);
      std::vector<std::int64_t> settings(static_cast<std::size_t>(std::max(size, 0)));
      OpKernelConstruction_GetAttrInt64List(context, "_settings", settings.data(), size, status.get());
      check(status);
      kernel = new Kernel(settings);
    });
    return kernel;
  };
  const auto run = [](void* kernel, Context* context) noexcept {
    reporting_errors(OpKernelContext_Failure, context, [&] {
      Inputs inputs(context, 0);
      Outputs outputs(context);
      (static_cast<const Kernel*>(kernel)->*method)(inputs, outputs);
    });
  };
  const auto destroy = [](void* kernel) noexcept { delete static_cast<Kernel*>(kernel); };
  const Owned<Status> status(NewStatus(), DeleteStatus);
  RegisterKernelBuilderWithKernelDef(definition, "Gradquorum", NewKernelBuilder("", "CPU", create, run, destroy), status.get());
  check(status);
}

}  // namespace gradquorum::tf
