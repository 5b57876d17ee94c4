/// Zero-copy access to framework tensors, through DLPack's C exchange API, which creates no Python objects.
///
/// Source: DLPack 1.3, "C exchange API".
#include <nanobind/ndarray.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>

#include <algorithm>
#include <memory>

#include "common.hpp"

namespace {

using Tensor = nb::dlpack::dltensor;

constexpr const char* api_name = "dlpack_exchange_api";      // The name of the API's capsule.
constexpr const char* capsule_name = "dltensor";             // The name of a tensor's capsule, until it is consumed.
constexpr std::uint32_t api_major = 1;                       // Other major versions have a different layout.
constexpr std::uint32_t api_minor = 3;                       // Older versions lack this API.
constexpr std::int32_t cpu = 1;                              // DLPack's device type for CPU memory.
constexpr std::int32_t max_dims = 8;                         // Tensors with more dims use a slower path, in Python.

/// A tensor that owns its memory, in DLPack's layout.
struct Managed {
  std::uint32_t major;            ///< The major version, which determines the layout.
  std::uint32_t minor;            ///< The minor version.
  void* context;                  ///< The producer's private data.
  void (*deleter)(Managed* self); ///< Frees the memory and this struct.
  std::uint64_t flags;            ///< Always 0.
  Tensor tensor;                  ///< The tensor's description.
};

/// A framework's exchange API, in DLPack's layout. It lives as long as the process.
struct ExchangeApi {
  std::uint32_t major;                    ///< The major version, which determines the layout.
  std::uint32_t minor;                    ///< The minor version.
  const ExchangeApi* previous;            ///< The API of an older version.
  void* allocate;                         ///< Not used here.
  void* managed_from_object;              ///< Not used here.
  int (*make)(Managed* managed, void** object); ///< Creates a tensor. Always takes ownership of `managed`.
  int (*read)(void* object, Tensor* out); ///< Optional. Fills in a view that is valid while the object lives.
  void* current_stream;                   ///< Not used here.
};

/// Returns the exchange API of a tensor type, or null if the type has no usable one.
const ExchangeApi* api_of(PyTypeObject* type) {
  static PyTypeObject* known = nullptr;  // The cached type, as a strong reference. Guarded by: the GIL
  static const ExchangeApi* api = nullptr;
  if (type == known) return api;
  const nb::object capsule =
      nb::steal(PyObject_GetAttrString(reinterpret_cast<PyObject*>(type), "__dlpack_c_exchange_api__"));
  const ExchangeApi* found = nullptr;
  if (capsule.is_valid() && PyCapsule_IsValid(capsule.ptr(), api_name) != 0) {
    found = static_cast<const ExchangeApi*>(PyCapsule_GetPointer(capsule.ptr(), api_name));
    if (found->major != api_major || found->minor < api_minor || found->read == nullptr || found->make == nullptr)
      found = nullptr;
  }
  PyErr_Clear();
  Py_INCREF(reinterpret_cast<PyObject*>(type));
  PyTypeObject* const before = known;
  known = type;
  api = found;
  Py_XDECREF(reinterpret_cast<PyObject*>(before));  // This comes last, as it may run code that calls api_of.
  return found;
}

/// Returns the buffer protocol's format for an element type, or null if the type is unsupported.
const char* format_of(nb::dlpack::dtype type) {
  if (type.lanes != 1) return nullptr;
  const auto code = static_cast<nb::dlpack::dtype_code>(type.code);
  if (code == nb::dlpack::dtype_code::Int && type.bits == 64) return "q";
  if (code == nb::dlpack::dtype_code::Float && type.bits == 16) return "e";
  if (code == nb::dlpack::dtype_code::Float && type.bits == 32) return "f";
  if (code == nb::dlpack::dtype_code::Float && type.bits == 64) return "d";
  return nullptr;
}

/// Returns whether a tensor is C-contiguous.
bool is_contiguous(const Tensor& tensor) {
  std::int64_t stride = 1;
  for (std::int32_t i = tensor.ndim; tensor.strides != nullptr && i-- > 0; stride *= tensor.shape[i])
    if (tensor.shape[i] != 1 && tensor.strides[i] != stride) return false;
  return true;
}

/// Exports a tensor's memory through the buffer protocol, and keeps the tensor alive.
struct TensorMemory {
  nb::object tensor;              ///< Owns the memory.
  void* data = nullptr;           ///< First element.
  const char* format = nullptr;   ///< The element format.
  Py_ssize_t item_bytes = 0;      ///< The size of an element.
  Py_ssize_t num_bytes = 0;       ///< The total size.
  int ndim = 0;                   ///< Number of dims.
  Py_ssize_t shape[max_dims]{};   ///< Sizes.
  Py_ssize_t strides[max_dims]{}; ///< Strides in bytes.
};

/// Returns the description of a framework's tensor, or of the tensor in a DLPack capsule. Older frameworks have only the
/// capsules.
std::optional<Tensor> describe(nb::handle tensor) {
  if (PyCapsule_IsValid(tensor.ptr(), capsule_name) != 0)  // Its struct begins with the description.
    return *static_cast<const Tensor*>(PyCapsule_GetPointer(tensor.ptr(), capsule_name));
  const ExchangeApi* const api = api_of(Py_TYPE(tensor.ptr()));
  Tensor seen;
  if (api != nullptr && api->read(tensor.ptr(), &seen) == 0) return seen;
  PyErr_Clear();
  return {};
}

/// Returns a view of a contiguous CPU tensor without its first `skip` dims, which must have size 1. Returns nothing if
/// the tensor is unsupported.
std::optional<TensorMemory> memory_of(nb::handle tensor, std::int32_t skip) {
  const std::optional<Tensor> described = describe(tensor);
  if (!described) return {};
  const Tensor& seen = *described;
  const char* const format = format_of(seen.dtype);
  if (format == nullptr || seen.device.device_type != cpu || seen.data == nullptr) return {};
  if (seen.ndim < skip || seen.ndim - skip > max_dims || !is_contiguous(seen)) return {};
  for (std::int32_t i = 0; i < skip; ++i)
    if (seen.shape[i] != 1) return {};
  TensorMemory out;
  out.tensor = nb::borrow(tensor);
  out.data = static_cast<unsigned char*>(seen.data) + seen.byte_offset;
  out.format = format;
  out.item_bytes = seen.dtype.bits / 8;
  out.ndim = seen.ndim - skip;
  out.num_bytes = out.item_bytes;
  for (int i = out.ndim; i-- > 0; out.num_bytes *= out.shape[i]) {
    out.shape[i] = static_cast<Py_ssize_t>(seen.shape[i + skip]);
    out.strides[i] = out.num_bytes;
  }
  return out;
}

int export_tensor(PyObject* self, Py_buffer* view, int flags) {
  if (!nb::inst_ready(self)) {
    view->obj = nullptr;
    PyErr_SetString(PyExc_BufferError, "this TensorMemory is not initialized");
    return -1;
  }
  TensorMemory& memory = *nb::inst_ptr<TensorMemory>(self);
  *view = Py_buffer{};
  view->buf = memory.data;
  view->obj = Py_NewRef(self);
  view->len = memory.num_bytes;
  view->itemsize = memory.item_bytes;
  view->ndim = memory.ndim;
  view->format = (flags & PyBUF_FORMAT) == PyBUF_FORMAT ? const_cast<char*>(memory.format) : nullptr;
  view->shape = (flags & PyBUF_ND) == PyBUF_ND ? memory.shape : nullptr;
  view->strides = (flags & PyBUF_STRIDES) == PyBUF_STRIDES ? memory.strides : nullptr;
  return 0;
}

PyType_Slot tensor_slots[] = {{Py_bf_getbuffer, reinterpret_cast<void*>(&export_tensor)}, {0, nullptr}};
PyTypeObject* tensor_memory_type = nullptr;  // The reference is never released.

/// Returns the memory of the ids and values of a sparse tensor with one sparse dim.
std::optional<std::pair<TensorMemory, TensorMemory>> coo_memory(nb::handle indices, nb::handle values, char format) {
  std::optional<TensorMemory> rows = memory_of(values, 0);
  if (!rows || rows->ndim == 0 || *rows->format != format) return {};
  std::optional<TensorMemory> ids = memory_of(indices, 1);
  if (!ids || ids->ndim == 0) return {};
  return std::pair{std::move(*ids), std::move(*rows)};
}

/// Keeps a NumPy array alive while a framework tensor uses the array's memory.
struct ExportedTensor {
  Managed managed;                   ///< The struct that the framework receives.
  ArrayIn array;                     ///< Holds the array's buffer.
  std::int64_t shape[max_dims + 1];  ///< Sizes.
  std::int64_t strides[max_dims + 1]; ///< Strides in elements.
};

/// Returns a framework tensor that shares an array's memory. `wrap` adds a leading dim of size 1. Returns a null object
/// if the array is unsupported, and our Python code then uses a slower conversion.
nb::object tensor_on(const ExchangeApi& api, nb::handle array, nb::dlpack::dtype type, bool wrap) {
  ArrayIn held;
  if (!is_plain_array(array) || !held.hold(array) || held.ndim() > max_dims) return {};
  auto exported = std::make_unique<ExportedTensor>(ExportedTensor{{}, std::move(held), {}, {}});
  const std::size_t first = wrap ? 1 : 0;
  const std::size_t ndim = exported->array.ndim() + first;
  std::int64_t stride = 1;
  for (std::size_t i = ndim; i-- > 0; stride *= exported->shape[i]) {
    exported->shape[i] = i < first ? 1 : static_cast<std::int64_t>(exported->array.dim(i - first));
    exported->strides[i] = stride;
  }
  exported->managed.major = api.major;
  exported->managed.minor = api.minor;
  exported->managed.context = exported.get();
  exported->managed.deleter = [](Managed* self) {
    if (!Py_IsInitialized()) return;  // The interpreter and its objects are already gone.
    const nb::gil_scoped_acquire gil;
    delete static_cast<ExportedTensor*>(self->context);
  };
  Tensor& tensor = exported->managed.tensor;
  tensor.data = const_cast<void*>(exported->array.data());
  tensor.device.device_type = cpu;
  tensor.ndim = static_cast<std::int32_t>(ndim);
  tensor.dtype = type;
  tensor.shape = exported->shape;
  tensor.strides = exported->strides;
  void* made = nullptr;
  if (api.make(&exported.release()->managed, &made) != 0) throw nb::python_error();
  return nb::steal(static_cast<PyObject*>(made));
}

/// Returns ids `[1, n]` and values as framework tensors that share the arrays' memory.
std::optional<std::pair<nb::object, nb::object>> coo_tensors(nb::handle type, nb::handle indices, nb::handle values) {
  if (!PyType_Check(type.ptr())) throw nb::type_error("type: expected a tensor class");
  const ExchangeApi* const api = api_of(reinterpret_cast<PyTypeObject*>(type.ptr()));
  if (api == nullptr) return {};
  constexpr auto kind = [](nb::dlpack::dtype_code code) { return static_cast<std::uint8_t>(code); };
  const auto real = kind(nb::dlpack::dtype_code::Float);
  std::optional<std::uint8_t> bits;
  {
    ArrayIn ids, rows;
    if (!is_plain_array(indices) || !is_plain_array(values) || !ids.hold(indices) || !rows.hold(values)) return {};
    if (ids.ndim() != 1 || !ids.is_of(gq::DType::i64, false)) return {};
    for (const gq::DType each : {gq::DType::f16, gq::DType::f32, gq::DType::f64})
      if (rows.is_of(each, false)) bits = static_cast<std::uint8_t>(8 * gq::item_bytes(each));
  }
  if (!bits) return {};
  nb::object ids = tensor_on(*api, indices, {kind(nb::dlpack::dtype_code::Int), 64, 1}, true);
  nb::object rows = tensor_on(*api, values, {real, *bits, 1}, false);
  if (!ids.is_valid() || !rows.is_valid()) return {};
  return std::pair{std::move(ids), std::move(rows)};
}

}  // namespace

bool is_tensor_memory(nb::handle object) { return Py_TYPE(object.ptr()) == tensor_memory_type; }

std::optional<TensorMatrix> matrix_of(nb::handle tensor) {
  std::optional<TensorMemory> memory = memory_of(tensor, 0);
  if (!memory || memory->num_bytes == 0 || *memory->format == 'e') return {};
  const auto item_bytes = static_cast<std::size_t>(memory->item_bytes);
  if (reinterpret_cast<std::uintptr_t>(memory->data) % item_bytes != 0) return {};
  const gq::DType real = item_bytes == sizeof(float) ? gq::DType::f32 : gq::DType::f64;
  const std::size_t num_rows = memory->ndim == 0 ? 1 : static_cast<std::size_t>(memory->shape[0]);
  return TensorMatrix{std::move(memory->tensor), memory->data, *memory->format == 'q' ? gq::DType::i64 : real, num_rows,
                      static_cast<std::size_t>(memory->num_bytes) / item_bytes / num_rows};
}

void bind_tensors(nb::module_& m) {
  const nb::class_<TensorMemory> type(m, "TensorMemory", nb::is_final(), nb::type_slots(tensor_slots),
                                      "A zero-copy view of a framework's tensor, exposed through the buffer protocol.");
  tensor_memory_type = reinterpret_cast<PyTypeObject*>(nb::object(type).release().ptr());
  m.def("coo_memory", &coo_memory, nb::arg("indices"), nb::arg("values"), nb::arg("format"),
        "Return zero-copy views of a COO tensor's indices `[1, n]` and values `[n, *row]`. The view of the indices "
        "has the shape `[n]`. Return None unless both are contiguous CPU tensors that support DLPack's C exchange "
        "API, and the values have the buffer format `format`.");
  m.def("coo_tensors", &coo_tensors, nb::arg("type"), nb::arg("indices"), nb::arg("values"),
        "Wrap int64 indices `[n]` and float values `[n, *row]` in tensors of the class `type`, without a copy. The "
        "tensor of indices has the shape `[1, n]`. Return None if the class or an array is unsupported.");
}
