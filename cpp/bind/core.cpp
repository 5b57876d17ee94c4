/// The entry point of the module gradquorum._native.
#include "common.hpp"

#include <cstring>

#include "gradquorum/sketch.hpp"
#include "gradquorum/system.hpp"
#include "gradquorum/tasks.hpp"
#include "gradquorum/threads.hpp"

/// Picks this process's random salt for the hashes that count distinct ids (see sketch.hpp).
void salt_hashes() {
  if (gq::hash_salt != 0) return;  // After a module reload, stored hashes still depend on the old salt.
  const auto random = nb::cast<nb::bytes>(nb::module_::import_("os").attr("urandom")(sizeof gq::hash_salt));
  std::memcpy(&gq::hash_salt, random.c_str(), sizeof gq::hash_salt);
}

/// Initializes function-local static variables now, instead of on first use. A first use may run without the GIL, so
/// another thread could fork in the middle of it. The child would wait forever for the initialization to finish.
void make_shared_state() {
  gq::MemoryPool::instance();
  gq::InstructionSet::wide();
  gq::ThreadPool::spare(1);  // Creates the thread pool, but starts no thread.
}

/// Lets our parallel jobs use the threads of PyTorch's OpenMP runtime, and returns whether that runtime was found.
/// Some builds of PyTorch do not load OpenMP's symbols globally, so PyTorch's dependencies are searched too.
/// GOMP_parallel is GCC's entry point, but the other runtimes provide it too.
bool adopt_openmp() {
  gq::OpenMpTeam::Runtime runtime{};
  const auto find = [](auto& function, const char* name) {
    void* const found = gq::os::find_function(name, "libtorch_cpu.so");
    function = reinterpret_cast<std::remove_reference_t<decltype(function)>>(found);
    return function != nullptr;
  };
  static bool adopted = false;  // Guarded by: the GIL
  if (!adopted && find(runtime.parallel, "GOMP_parallel") && find(runtime.max_threads, "omp_get_max_threads") &&
      find(runtime.thread_number, "omp_get_thread_num") && find(runtime.pause, "omp_pause_resource_all")) {
    gq::OpenMpTeam::adopt(runtime);
    adopted = true;
  }
  return adopted;
}

void bind_memory(nb::module_& m) {
  m.def(
      "trim_memory", [](std::size_t min_bytes) { return gq::MemoryPool::instance().trim(min_bytes); },
      nb::arg("min_bytes") = 0,
      "Free the cached buffers of at least `min_bytes` bytes each. Return the number of bytes freed.");
  m.def(
      "set_memory_cap", [](std::size_t cap_bytes) { gq::MemoryPool::instance().set_cap(cap_bytes); },
      nb::arg("cap_bytes"), "Set the maximum number of bytes that are cached for reuse, and free any excess.");
  m.def(
      "memory_stats",
      [] {
        const gq::PoolStats stats = gq::MemoryPool::instance().stats();
        nb::dict out;
        out["kept_bytes"] = stats.kept_bytes;
        out["live_bytes"] = stats.live_bytes;
        out["live_buffers"] = stats.live_buffers;
        out["cap_bytes"] = stats.cap_bytes;
        return out;
      },
      "Return the allocator's statistics: the bytes cached, the bytes and buffers in use, and the cache's limit.");
  m.def(
      "_fail_allocation_after", [](long count) { gq::MemoryPool::instance().fail_after(count); }, nb::arg("count"),
      "Let `count` more allocations succeed, and fail the next one. A negative count disables this. For tests.");
  m.def(
      "_allow_wide_kernels", [](bool allowed) { gq::InstructionSet::allow_wide(allowed); }, nb::arg("allowed"),
      "Enable or disable the AVX2 kernels. For tests.");
}

NB_MODULE(_native, m) {
  nb::set_leak_warnings(false);  // Objects that are alive at exit are not errors. Tests enable the warnings.
  m.def("_warn_of_leaks", &nb::set_leak_warnings, nb::arg("warn"),
        "Set whether nanobind reports objects that are still alive at exit. For tests.");
  m.def("end_calls", &Unlocked::end_calls,
        "Wait for all native calls that have released the GIL, and make later calls keep the GIL. Call this at exit: "
        "a daemon thread that reacquires the GIL during shutdown would abort the process.");
  // Two separate functions set and restore the floating-point modes. A single function that ran a Python callback in
  // between would keep a nanobind frame on the stack during the callback. The interpreter unwinds daemon threads at
  // shutdown, and unwinding through nanobind's frames crashes.
  m.def("enter_float_modes", &gq::FloatModes::enter,
        "Set this thread's floating-point modes to the defaults, which keep subnormal numbers. Return the previous "
        "modes.");
  m.def("flushing_float_modes", &gq::FloatModes::flushing, nb::arg("modes"),
        "Return floating-point modes like the given ones, in which subnormal numbers count as zero.");
  m.def("leave_float_modes", &gq::FloatModes::leave, nb::arg("before"),
        "Restore the floating-point modes that `enter_float_modes` returned.");
  m.def("adopt_openmp", &adopt_openmp,
        "Let the main thread's parallel jobs use PyTorch's OpenMP threads. Return whether an OpenMP runtime was "
        "found.");
  m.def("end_openmp_team", &gq::OpenMpTeam::end,
        "Shut down OpenMP's threads if this module has used them. Call this before a fork, or OpenMP would hang in "
        "the child.");
  salt_hashes();
  make_shared_state();
  m.doc() = "The C++ kernels of gradquorum, which sum gradients and read and update embedding tables.";
  find_numpy();
  bind_tensors(m);
  bind_sparse(m);
  bind_dense(m);
  bind_table(m);
  bind_keras(m);
  bind_session(m);
  bind_references(m);
  bind_memory(m);
}
