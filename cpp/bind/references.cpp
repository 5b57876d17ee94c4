/// Hashes which objects some Python containers hold. A pool does that at every step, to detect changes.
#include "common.hpp"

#include <cstdint>

namespace {

/// Mixes an address into the hash. It never reads the object, which would cost a cache miss.
int mix(PyObject* object, void* hash) {
  auto& value = *static_cast<std::uint64_t*>(hash);
  value = (value ^ reinterpret_cast<std::uintptr_t>(object)) * 0x9e3779b97f4a7c15ULL;
  value ^= value >> 32;
  return 0;
}

std::uint64_t hash_references(const nb::list& containers) {
  std::uint64_t hash = 1;
  for (const nb::handle handle : containers) {
    PyObject* const container = handle.ptr();
    mix(container, &hash);
    if (PyDict_Check(container)) {  // A dict's `tp_traverse` skips keys that are strings.
      Py_ssize_t position = 0;
      PyObject* key = nullptr;
      PyObject* value = nullptr;
      while (PyDict_Next(container, &position, &key, &value)) {
        mix(key, &hash);
        mix(value, &hash);
      }
      if (PyDict_CheckExact(container)) continue;
    }
    if (void* const slot = PyType_GetSlot(Py_TYPE(container), Py_tp_traverse)) {
      reinterpret_cast<traverseproc>(slot)(container, mix, &hash);
    }
  }
  return hash;
}

}  // namespace

void bind_references(nb::module_& m) {
  m.def("hash_references", &hash_references, nb::arg("containers"),
        "Return a hash of the addresses of the objects that the containers hold, in order.");
}
