/// The implementation of common.hpp: dtype names, NumPy arrays as arguments and results, and releasing the GIL.
#include "common.hpp"

#include <atomic>
#include <chrono>
#include <cstring>
#include <stdexcept>
#include <string>
#include <thread>

#include "gradquorum/system.hpp"

namespace {

struct NamedType {
  std::string_view name;
  gq::DType type;
  bool complex;
};

constexpr NamedType named_types[] = {
    {"float16", gq::DType::f16, false}, {"bfloat16", gq::DType::bf16, false},  {"float32", gq::DType::f32, false},
    {"float64", gq::DType::f64, false}, {"complex64", gq::DType::f32, true},   {"complex128", gq::DType::f64, true},
    {"int32", gq::DType::i32, false},   {"int64", gq::DType::i64, false},
};

NamedType type_of(std::string_view name) {
  for (const NamedType& type : named_types)
    if (type.name == name) return type;
  throw std::invalid_argument("no such dtype: " + std::string(name));
}

gq::Reduction reduction_of(std::string_view name) {
  if (name == "SUM") return gq::Reduction::sum;
  if (name == "MEAN") return gq::Reduction::mean;
  if (name == "MEAN_BY_COUNT") return gq::Reduction::mean_by_count;
  if (name == "MEAN_BY_WEIGHT") return gq::Reduction::mean_by_weight;
  throw std::invalid_argument("no such reduction: " + std::string(name));
}

std::atomic<bool> ending{false};    // Whether the interpreter is about to shut down.
std::atomic<long> num_unlocked{0};  // How many `Unlocked` objects have released the GIL. Written under the GIL.

PyTypeObject* ndarray_type = nullptr;  // numpy.ndarray. The reference is never released.
std::int64_t nothing = 0;              // Provides a valid address for empty buffers.

/// The parts of NumPy's C API that we use. NumPy exports them at fixed indices of a table of function pointers, so the
/// build needs no NumPy headers. Source: `numpy_api.py` in NumPy; pybind11 does the same.
struct NumPy {
  using FromType = PyObject* (*)(int);
  using NewFromDescr = PyObject* (*)(PyTypeObject*, PyObject*, int, const Py_intptr_t*, const Py_intptr_t*, void*, int,
                                     PyObject*);
  using SetBase = int (*)(PyObject*, PyObject*);

  FromType from_type = nullptr;          ///< Returns the dtype for a type number.
  NewFromDescr new_from_descr = nullptr; ///< Creates an array. Steals the reference to the dtype.
  SetBase set_base = nullptr;            ///< Sets an array's owner. Steals the reference to the owner.

  static constexpr int c_array = 0x501;  ///< NPY_ARRAY_CARRAY: C-contiguous, aligned, writable.

  /// Looks up PyArray_DescrFromType, PyArray_NewFromDescr and PyArray_SetBaseObject. Throws an ImportError for a NumPy
  /// version whose table may differ.
  static NumPy found() {
    const nb::object version = nb::module_::import_("numpy").attr("__version__");
    const bool is_numpy_1 = nb::cast<bool>(version.attr("startswith")("1."));  // NumPy 1.26.0 has no `_core`.
    const char* const home = is_numpy_1 ? "numpy.core.multiarray" : "numpy._core.multiarray";
    const nb::object table = nb::module_::import_(home).attr("_ARRAY_API");
    void** const api = static_cast<void**>(PyCapsule_GetPointer(table.ptr(), nullptr));
    if (api == nullptr) throw nb::python_error();
    using Version = unsigned (*)();  // PyArray_GetNDArrayCVersion
    const unsigned major = reinterpret_cast<Version>(api[0])() >> 24;
    if (major != 1 && major != 2) {  // Both versions have the same indices and signatures.
      PyErr_Format(PyExc_ImportError,
                   "gradquorum: expected NumPy 1.26 or 2.x, got %S. Install one with: pip install 'numpy>=1.26,<3'",
                   version.ptr());
      throw nb::python_error();
    }
    return {reinterpret_cast<FromType>(api[45]), reinterpret_cast<NewFromDescr>(api[94]),
            reinterpret_cast<SetBase>(api[282])};
  }
};

NumPy numpy;  // Initialized when the module is loaded.

/// Returns NumPy's type number for an element type. NumPy lacks bfloat16, so that maps to uint16.
int number_of(gq::DType type, bool complex) {
  switch (type) {
    case gq::DType::f16: return 23;  // NPY_HALF
    case gq::DType::bf16: return 4;  // NPY_USHORT
    case gq::DType::f32: return complex ? 14 : 11;  // NPY_CFLOAT, NPY_FLOAT
    case gq::DType::f64: return complex ? 15 : 12;  // NPY_CDOUBLE, NPY_DOUBLE
    case gq::DType::i32: return 5;  // NPY_INT
    case gq::DType::i64: return sizeof(long) == 8 ? 7 : 9;  // NPY_LONG, NPY_LONGLONG
  }
  return -1;
}

/// The buffer protocol's format strings for an element type. `other` is a synonym of `name`, such as "l" for "q".
struct Format {
  const char* name;
  const char* other;
};

Format format_of(gq::DType type, bool complex) {
  switch (type) {
    case gq::DType::f16: return {"e", "e"};
    case gq::DType::bf16: return {"H", "H"};
    case gq::DType::f32: return complex ? Format{"Zf", "Zf"} : Format{"f", "f"};
    case gq::DType::f64: return complex ? Format{"Zd", "Zd"} : Format{"d", "d"};
    case gq::DType::i32: return {"i", sizeof(long) == 4 ? "l" : "i"};
    case gq::DType::i64: return {"q", sizeof(long) == 8 ? "l" : "q"};
  }
  return {"", ""};
}

/// The prefix for this machine's byte order. A buffer's format string starts with this prefix if the dtype states its
/// byte order explicitly, as ctypes dtypes do.
#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ == __ORDER_BIG_ENDIAN__
constexpr char native_order = '>';
#else
constexpr char native_order = '<';
#endif

/// The Python object that owns an array's memory. This hand-written type is instantiated with a 3x speedup over a
/// nanobind class. A PyCapsule would be as fast, but lacks the buffer protocol. NumPy lets a user make a read-only
/// array writable again only if the array's owner provides a writable buffer.
struct Memory {
  PyObject head;
  gq::Buffer buffer;
};

int export_memory(PyObject* self, Py_buffer* view, int flags) {
  const gq::Buffer& buffer = memory_in(self);
  void* const data = buffer.size() != 0 ? static_cast<void*>(buffer.bytes()) : &nothing;
  return PyBuffer_FillInfo(view, self, data, static_cast<Py_ssize_t>(buffer.size()), 0, flags);
}

Py_ssize_t size_of_memory(PyObject* self) { return static_cast<Py_ssize_t>(memory_in(self).size()); }

/// The `tp_dealloc` of Memory.
void end_memory(PyObject* self) {
  PyTypeObject* const type = Py_TYPE(self);
  memory_in(self).~Buffer();
  PyObject_Free(self);
  Py_DECREF(reinterpret_cast<PyObject*>(type));
}

PyType_Slot memory_slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(&end_memory)},
                              {Py_bf_getbuffer, reinterpret_cast<void*>(&export_memory)},
                              {Py_sq_length, reinterpret_cast<void*>(&size_of_memory)},
                              {0, nullptr}};
PyType_Spec memory_spec = {"gradquorum._native.Memory", sizeof(Memory), 0,
                           Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION, memory_slots};
PyTypeObject* memory_type = nullptr;  // The reference is never released.

}  // namespace

// An `Unlocked` object releases the GIL for its lifetime.
Unlocked::Unlocked() {
  // Reset the count in a forked child, because the counted threads do not exist there.
  [[maybe_unused]] static const bool prepared = gq::os::at_fork(nullptr, nullptr, [] { num_unlocked = 0; });
  if (ending) return;
  ++num_unlocked;
  state_ = PyEval_SaveThread();
}

Unlocked::~Unlocked() {
  if (state_ == nullptr) return;
  PyEval_RestoreThread(state_);
  --num_unlocked;
}

// Runs at exit, and waits until all `Unlocked` objects are destroyed. Their destructors reacquire the GIL, which could
// abort the process once the interpreter is shutting down.
void Unlocked::end_calls() {
  ending = true;
  while (num_unlocked != 0) {
    const nb::gil_scoped_release released;
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

BoundSpec::BoundSpec(std::string_view dtype, std::string_view accumulate, std::string_view reduction,
                     std::size_t num_threads) {
  const NamedType storage = type_of(dtype);
  const NamedType sums = type_of(accumulate);
  if (storage.complex != sums.complex) throw std::invalid_argument("dtype and accumulate dtype do not go together");
  complex = storage.complex;
  spec.storage = storage.type;
  spec.accumulate = sums.type;
  spec.reduction = reduction_of(reduction);
  spec.num_threads = num_threads == 0 ? 1 : num_threads;
  spec.check();
}

ArrayIn::~ArrayIn() {
  if (view_.obj != nullptr) PyBuffer_Release(&view_);
}

ArrayIn::ArrayIn(ArrayIn&& other) noexcept : view_(other.view_) { other.view_ = Py_buffer{}; }

bool ArrayIn::hold(nb::handle array) {
  if (PyObject_GetBuffer(array.ptr(), &view_, PyBUF_FORMAT | PyBUF_C_CONTIGUOUS) == 0) return true;
  PyErr_Clear();
  view_ = Py_buffer{};
  return false;
}

WritableBytes::WritableBytes(nb::handle object) {
  if (PyObject_GetBuffer(object.ptr(), &view_, PyBUF_WRITABLE) != 0) throw nb::python_error();
}

WritableBytes::~WritableBytes() { PyBuffer_Release(&view_); }

bool ArrayIn::is_of(gq::DType type, bool complex) const {
  const Format format = format_of(type, complex);
  const char* have = view_.format;
  if (have != nullptr && *have == native_order) ++have;
  return have != nullptr && (std::strcmp(have, format.name) == 0 || std::strcmp(have, format.other) == 0) &&
         (view_.len == 0 || reinterpret_cast<std::uintptr_t>(view_.buf) % gq::item_bytes(type) == 0);
}

bool is_plain_array(nb::handle object) { return Py_TYPE(object.ptr()) == ndarray_type || is_tensor_memory(object); }

ArrayIn array_arg(const char* what, nb::handle array, gq::DType type, bool complex) {
  ArrayIn out;
  // Accept only NumPy arrays, because other objects may not fill in all the Py_buffer fields that we read.
  if (PyObject_TypeCheck(array.ptr(), ndarray_type) == 0 || !out.hold(array))
    throw nb::type_error((std::string(what) + ": expected a contiguous NumPy array").c_str());
  if (!out.is_of(type, complex))
    throw nb::type_error((std::string(what) + ": expected aligned elements of the dtype").c_str());
  return out;
}

ArrayIn ids_arg(nb::handle array) {
  ArrayIn ids = array_arg("indices", array, gq::DType::i64);
  if (ids.ndim() != 1) throw nb::type_error("indices: expected a vector");
  return ids;
}

gq::Buffer copied(const void* from, std::size_t bytes) {
  gq::Buffer out(bytes);
  if (bytes != 0) std::memcpy(out.bytes(), from, bytes);
  return out;
}

nb::object to_python(gq::Buffer buffer) {
  Memory* const made = PyObject_New(Memory, memory_type);
  if (made == nullptr) throw nb::python_error();
  new (&made->buffer) gq::Buffer(std::move(buffer));
  return nb::steal(reinterpret_cast<PyObject*>(made));
}

gq::Buffer& memory_in(nb::handle owner) { return reinterpret_cast<Memory*>(owner.ptr())->buffer; }

nb::object array_on(gq::Buffer buffer, gq::DType type, bool complex, const Dims& shape) {
  std::size_t bytes = gq::item_bytes(type) * (complex ? 2 : 1);
  Py_intptr_t dims[Dims::most];
  for (std::size_t i = 0; i < shape.size(); ++i) {
    dims[i] = static_cast<Py_intptr_t>(shape[i]);
    bytes = gq::checked_mul(bytes, shape[i]);
  }
  if (bytes > buffer.size()) throw nb::value_error("shape: too large for the buffer");
  void* const data = buffer.size() != 0 ? static_cast<void*>(buffer.bytes()) : &nothing;
  nb::object owner = to_python(std::move(buffer));
  PyObject* const dtype = numpy.from_type(number_of(type, complex));
  if (dtype == nullptr) throw nb::python_error();
  nb::object array = nb::steal(numpy.new_from_descr(ndarray_type, dtype, static_cast<int>(shape.size()), dims, nullptr,
                                                    data, NumPy::c_array, nullptr));
  if (!array.is_valid() || numpy.set_base(array.ptr(), owner.release().ptr()) != 0) throw nb::python_error();
  return array;
}

void find_numpy() {
  numpy = NumPy::found();
  ndarray_type = reinterpret_cast<PyTypeObject*>(nb::object(nb::module_::import_("numpy").attr("ndarray")).release().ptr());
  memory_type = reinterpret_cast<PyTypeObject*>(PyType_FromSpec(&memory_spec));
  if (memory_type == nullptr) throw nb::python_error();
}

// Returns a pointer that keeps the array alive. Any thread may drop the pointer.
std::shared_ptr<const void> hold_reference(ArrayIn array) {
  const auto release = [](const ArrayIn* held) {
    if (!Py_IsInitialized()) return;  // The interpreter and its objects are already gone.
    const nb::gil_scoped_acquire gil;
    delete held;
  };
  // If the shared_ptr constructor throws, it calls `release`, so the array does not leak.
  return std::shared_ptr<const ArrayIn>(new ArrayIn(std::move(array)), release);
}

Dims to_shape(nb::handle shape, bool with_rows) {
  Dims out;
  if (with_rows) out.push_back(0);
  const nb::object items = nb::steal(PySequence_Tuple(shape.ptr()));
  if (!items.is_valid()) throw nb::python_error();
  const Py_ssize_t size = PyTuple_Size(items.ptr());
  for (Py_ssize_t i = 0; i < size; ++i) {
    const Py_ssize_t dim = PyLong_AsSsize_t(PyTuple_GetItem(items.ptr(), i));
    if (dim == -1 && PyErr_Occurred()) throw nb::python_error();
    if (dim < 0) throw nb::value_error("shape: negative");
    out.push_back(static_cast<std::size_t>(dim));
  }
  return out;
}

std::size_t product(const Dims& shape, std::size_t from) {
  std::size_t out = 1;
  for (std::size_t i = from; i < shape.size(); ++i) out = gq::checked_mul(out, shape[i]);
  return out;
}
