/// All that we ask of the operating system beyond standard C++. No other file of the core or the bindings names one.
///
/// What only helps speed is done on Linux alone, where it was measured. Elsewhere such a function does nothing.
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

// --- memory -----------------------------------------------------------------------------------------------------------

/// New memory that is aligned to 64 bytes, or null. With `huge` it gets huge pages, if the system has them to give.
inline void* allocate(std::size_t bytes, [[maybe_unused]] bool huge) noexcept {
#if defined(_WIN32)
  return _aligned_malloc(bytes, 64);
#elif defined(__linux__)
  void* piece = nullptr;
  if (posix_memalign(&piece, huge ? std::size_t{1} << 21 : 64, bytes) != 0) return nullptr;
  if (huge) madvise(piece, bytes, MADV_HUGEPAGE);  // Only a hint: its failure is of no matter.
  return piece;
#else
  void* piece = nullptr;  // Not by std::aligned_alloc, which macOS before 10.15 lacks.
  return posix_memalign(&piece, 64, bytes) == 0 ? piece : nullptr;
#endif
}

/// Frees what allocate() has returned.
inline void release(void* piece) noexcept {
#if defined(_WIN32)
  _aligned_free(piece);
#else
  std::free(piece);
#endif
}

/// Gives the whole pages of a stretch of live memory back to the system, where it can. What was in them is lost.
inline void discard([[maybe_unused]] const unsigned char* begin, [[maybe_unused]] std::size_t bytes) noexcept {
#if defined(__linux__)
  static const std::uintptr_t page = static_cast<std::uintptr_t>(sysconf(_SC_PAGESIZE));
  const std::uintptr_t address = reinterpret_cast<std::uintptr_t>(begin);
  const std::uintptr_t first = (address + page - 1) / page * page;
  const std::uintptr_t last = (address + bytes) / page * page;
  if (first < last) madvise(reinterpret_cast<void*>(first), last - first, MADV_DONTNEED);
#endif
}

// --- the process ------------------------------------------------------------------------------------------------------

/// A function that the system calls, or null.
using Hook = void (*)();

/// Has the hooks called around each fork. Returns false if they will not be, as on Windows, which has no fork.
inline bool at_fork([[maybe_unused]] Hook before, [[maybe_unused]] Hook in_parent,
                    [[maybe_unused]] Hook in_child) noexcept {
#if defined(_WIN32)
  return false;
#else
  return pthread_atfork(before, in_parent, in_child) == 0;
#endif
}

/// Has a hook that joins threads called at exit. Not on Windows, which kills all other threads before it calls the
/// hooks of a library: a lock that one of them held would never be released. Python never unloads the library earlier.
inline void join_at_exit([[maybe_unused]] Hook join) noexcept {
#if !defined(_WIN32)
  std::atexit(join);
#endif
}

/// Finds a function as Linux's loader does: among the global symbols, then in a library, if that is loaded, and in
/// those that it needs. The library stays loaded from then on. Null if there is no such function, and on other systems.
inline void* find_function([[maybe_unused]] const char* name, [[maybe_unused]] const char* library) noexcept {
#if defined(__linux__)
  void* const loaded = dlopen(library, RTLD_LAZY | RTLD_NOLOAD);
  void* const global = dlsym(RTLD_DEFAULT, name);
  return global == nullptr && loaded != nullptr ? dlsym(loaded, name) : global;
#else
  return nullptr;
#endif
}

// --- threads ----------------------------------------------------------------------------------------------------------

/// Threads that are started meanwhile get no signals: those are for the threads of the program.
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
  /// Gives the thread its mask back.
  ~SignalsBlocked() { pthread_sigmask(SIG_SETMASK, &before_, nullptr); }

 private:
  sigset_t before_;  ///< Mask of the thread.
#endif
};

/// The number of the core that runs this thread now, or 0 where the system does not tell. Good for speed only: the
/// thread may be moved at any moment.
inline std::size_t current_core() noexcept {
#if defined(__linux__)
  return static_cast<std::size_t>(std::max(sched_getcpu(), 0));
#else
  return 0;
#endif
}

/// Lets this thread run where the program's main thread may: it began where the thread that started it was bound to.
inline void unbind_thread() noexcept {
#if defined(__linux__)
  cpu_set_t cores;
  if (sched_getaffinity(getpid(), sizeof cores, &cores) == 0) sched_setaffinity(0, sizeof cores, &cores);
#endif
}

/// The id of this process's main thread, or 0 where the system does not tell. A forked child has another one.
inline int main_thread_id() noexcept {
#if defined(__linux__)
  return getpid();
#else
  return 0;
#endif
}

/// The id of this thread, or 0 where the system does not tell.
inline int thread_id() noexcept {
#if defined(__linux__)
  return static_cast<int>(syscall(SYS_gettid));
#else
  return 0;
#endif
}

/// Tells whether another thread has a core: its clock goes on only then.
class ThreadClock {
 public:
  /// What the clock says of its thread. That is unknown once the thread has ended.
  enum class State { unknown, running, resting };

#if defined(__linux__)
  /// Watches the calling thread from now on; returns whether that worked.
  bool watch_this_thread() noexcept { return pthread_getcpuclockid(pthread_self(), &clock_) == 0; }

  /// What the watched thread does now.
  State state() const noexcept {
    timespec before{}, after{};
    if (clock_gettime(clock_, &before) != 0 || clock_gettime(clock_, &after) != 0) return State::unknown;
    return before.tv_nsec != after.tv_nsec ? State::running : State::resting;
  }

 private:
  clockid_t clock_{};  ///< Of the watched thread.
#else
  bool watch_this_thread() noexcept { return false; }      ///< Never works here.
  State state() const noexcept { return State::unknown; }  ///< Is never known here.
#endif
};

}  // namespace gradquorum::os
