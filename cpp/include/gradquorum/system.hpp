/// All operating system calls beyond standard C++. No other C++ file of the library is OS-specific.
///
/// Functions that only improve performance are implemented on Linux, where they were measured. Elsewhere, they are
/// no-ops.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstdlib>

#if defined(_WIN32)
#include <malloc.h>
#else
#include <pthread.h>
#include <signal.h>
#endif
#if defined(__linux__)
#include <dlfcn.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#endif

namespace gradquorum::os {

// --- memory ----------------------------------------------------------------------------------------------------------

/// Allocates memory that is aligned to 64 bytes, or returns null. With `huge`, it requests huge pages.
inline void* allocate(std::size_t bytes, [[maybe_unused]] bool huge) noexcept {
#if defined(_WIN32)
  return _aligned_malloc(bytes, 64);
#elif defined(__linux__)
  void* piece = nullptr;
  if (posix_memalign(&piece, huge ? std::size_t{1} << 21 : 64, bytes) != 0) return nullptr;
  if (huge) madvise(piece, bytes, MADV_HUGEPAGE);  // This is only a hint, so failure is harmless.
  return piece;
#else
  void* piece = nullptr;  // macOS before 10.15 lacks std::aligned_alloc.
  return posix_memalign(&piece, 64, bytes) == 0 ? piece : nullptr;
#endif
}

/// Frees memory from allocate().
inline void release(void* piece) noexcept {
#if defined(_WIN32)
  _aligned_free(piece);
#else
  std::free(piece);
#endif
}

/// Gives the pages that lie entirely within a region back to the OS, if supported. Their contents are lost.
inline void discard([[maybe_unused]] const unsigned char* begin, [[maybe_unused]] std::size_t bytes) noexcept {
#if defined(__linux__)
  static const std::uintptr_t page = static_cast<std::uintptr_t>(sysconf(_SC_PAGESIZE));
  const std::uintptr_t address = reinterpret_cast<std::uintptr_t>(begin);
  const std::uintptr_t first = (address + page - 1) / page * page;
  const std::uintptr_t last = (address + bytes) / page * page;
  if (first < last) madvise(reinterpret_cast<void*>(first), last - first, MADV_DONTNEED);
#endif
}

// --- the process -----------------------------------------------------------------------------------------------------

/// A callback for fork or exit, or null.
using Hook = void (*)();

/// Registers hooks that run around each fork. Returns false on failure, and on Windows, which has no fork.
inline bool at_fork([[maybe_unused]] Hook before, [[maybe_unused]] Hook in_parent,
                    [[maybe_unused]] Hook in_child) noexcept {
#if defined(_WIN32)
  return false;
#else
  return pthread_atfork(before, in_parent, in_child) == 0;
#endif
}

/// Registers a hook that joins threads at exit. This is a no-op on Windows, which kills all other threads before it
/// runs a library's hooks. On Windows, the hook could thus wait forever for a lock that a killed thread held. Skipping
/// the join is safe, because Python never unloads the library before exit.
inline void join_at_exit([[maybe_unused]] Hook join) noexcept {
#if !defined(_WIN32)
  std::atexit(join);
#endif
}

/// Looks up a function, first in the global symbols, and then in `library` and its dependencies. Returns null if the
/// function is not found, or if the system is not Linux. This call never loads `library`, but keeps it from being
/// unloaded.
inline void* find_function([[maybe_unused]] const char* name, [[maybe_unused]] const char* library) noexcept {
#if defined(__linux__)
  void* const loaded = dlopen(library, RTLD_LAZY | RTLD_NOLOAD);
  void* const global = dlsym(RTLD_DEFAULT, name);
  return global == nullptr && loaded != nullptr ? dlsym(loaded, name) : global;
#else
  return nullptr;
#endif
}

// --- threads ---------------------------------------------------------------------------------------------------------

/// Blocks signals in this thread while the object exists. Threads that we start during that time inherit the signal
/// mask, so signals are delivered to the user's threads and not to ours.
class [[maybe_unused]] SignalsBlocked {
 public:
  SignalsBlocked(const SignalsBlocked&) = delete;
  SignalsBlocked& operator=(const SignalsBlocked&) = delete;
#if defined(_WIN32)
  /// Does nothing: Windows handles Ctrl-C in a new thread.
  SignalsBlocked() {}
#else
  /// Blocks all signals in this thread.
  SignalsBlocked() {
    sigset_t all;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before_);
  }
  /// Restores the thread's signal mask.
  ~SignalsBlocked() { pthread_sigmask(SIG_SETMASK, &before_, nullptr); }

 private:
  sigset_t before_;  ///< The previous signal mask.
#endif
};

/// Returns the core that this thread is running on, or 0 if unknown. Use it only as a performance hint, because the
/// thread can migrate at any time.
inline std::size_t current_core() noexcept {
#if defined(__linux__)
  return static_cast<std::size_t>(std::max(sched_getcpu(), 0));
#else
  return 0;
#endif
}

/// Resets this thread's CPU affinity to that of the main thread. Otherwise a new thread would inherit the affinity of
/// its creator, which may be pinned to one core.
inline void unbind_thread() noexcept {
#if defined(__linux__)
  cpu_set_t cores;
  if (sched_getaffinity(getpid(), sizeof cores, &cores) == 0) sched_setaffinity(0, sizeof cores, &cores);
#endif
}

/// Returns the id of this process's main thread, or 0 if unknown. The id differs in a forked child.
inline int main_thread_id() noexcept {
#if defined(__linux__)
  return getpid();
#else
  return 0;
#endif
}

/// Returns the id of this thread, or 0 if unknown.
inline int thread_id() noexcept {
#if defined(__linux__)
  return static_cast<int>(syscall(SYS_gettid));
#else
  return 0;
#endif
}

/// Detects whether another thread is running, by checking whether its CPU clock advances.
class ThreadClock {
 public:
  /// The state of the watched thread. It is unknown after the thread has exited.
  enum class State { unknown, running, resting };

#if defined(__linux__)
  /// Starts watching the calling thread. Returns whether that succeeded.
  bool watch_this_thread() noexcept { return pthread_getcpuclockid(pthread_self(), &clock_) == 0; }

  /// Returns the current state of the watched thread.
  State state() const noexcept {
    timespec before{}, after{};
    if (clock_gettime(clock_, &before) != 0 || clock_gettime(clock_, &after) != 0) return State::unknown;
    return before.tv_nsec != after.tv_nsec ? State::running : State::resting;
  }

 private:
  clockid_t clock_{};  ///< The CPU clock of the watched thread.
#else
  bool watch_this_thread() noexcept { return false; }      ///< Unsupported on this system.
  State state() const noexcept { return State::unknown; }  ///< Unsupported on this system.
#endif
};

}  // namespace gradquorum::os
