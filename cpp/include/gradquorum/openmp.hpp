/// Access to the threads of an OpenMP runtime that is already loaded, such as PyTorch's. We do not link to OpenMP.
///
/// OpenMP's threads spin (busy-wait) for milliseconds after each operation, and would compete with our own thread pool
/// for cores. So while OpenMP's threads spin, our parallel jobs run on them. Once they sleep, we do not wake them,
/// because they would then spin on cores that the training workers need.
#pragma once

#include <atomic>
#include <cstddef>

#include "gradquorum/system.hpp"

namespace gradquorum {

/// The main thread's *team*, which is OpenMP's term for the threads that run a parallel region.
///
/// Only the main thread submits jobs to OpenMP, because any other thread would start its own team. So this class's
/// fields need no lock. The team is never used in a forked child, which does not inherit the team's threads. Nor is it
/// used on systems where the main thread cannot be identified.
class OpenMpTeam {
 public:
  /// The functions of a runtime.
  struct Runtime {
    void (*parallel)(void (*)(void*), void*, unsigned, unsigned);  ///< GOMP_parallel.
    int (*max_threads)();                                          ///< omp_get_max_threads.
    int (*thread_number)();                                        ///< omp_get_thread_num.
    int (*pause)(int);                                             ///< omp_pause_resource_all.
  };

  /// Starts using a runtime. Call this once, from any thread, but not in a forked child.
  static void adopt(const Runtime& runtime) {
    runtime_ = runtime;
    main_thread_.store(os::main_thread_id(), std::memory_order_release);
  }

  /// Returns the team's size if the caller's job should run on the team, and 0 otherwise.
  ///
  /// The job should run on the team if the team is spinning. To detect spinning, we check whether the CPU clock of team
  /// thread 1 advances (thread 0 is the caller). That clock is sometimes unknown, for example before the first run().
  /// The job then runs on the team only if `may_start` is true, because using the team may start or wake its threads.
  static std::size_t available(bool may_start) {
    if (!is_main_thread() || at_work_) return 0;
    const int size = runtime_.max_threads();
    if (size <= 1) return 0;
    using State = os::ThreadClock::State;
    const State state = known_ ? clock_.state() : State::unknown;
    return (state == State::unknown ? may_start : state == State::running) ? static_cast<std::size_t>(size) : 0;
  }

  /// Calls work(thread number) on every thread of the team. `work` must not throw. The whole team runs even for a small
  /// job, because OpenMP would terminate the spare threads if we asked for fewer.
  template <class Work>
  static void run(Work work) {
    at_work_ = true;
    runtime_.parallel(
        [](void* self) {
          const int number = runtime_.thread_number();
          if (number == 1) known_ = clock_.watch_this_thread();  // No race: the main thread is in run().
          (*static_cast<Work*>(self))(static_cast<std::size_t>(number));
        },
        &work, 0, 0);
    at_work_ = false;
  }

  /// Shuts down the team if run() has used it. Call this before a fork, or OpenMP would hang in the child.
  static void end() {
    if (!is_main_thread() || !known_) return;
    known_ = false;
    runtime_.pause(1);  // omp_pause_soft
  }

 private:
  /// Returns whether this is the main thread of the process that adopted the runtime.
  static bool is_main_thread() {
    const int id = main_thread_.load(std::memory_order_acquire);
    return id != 0 && os::thread_id() == id;
  }

  static inline Runtime runtime_{};                ///< Written once, before main_thread_.
  static inline std::atomic<int> main_thread_{0};  ///< The main thread's id, or 0 before adopt().
  static inline bool at_work_ = false;             ///< Whether the main thread is in run().
  static inline bool known_ = false;               ///< Whether clock_ is set.
  static inline os::ThreadClock clock_{};          ///< The CPU clock of team thread 1. That thread may have exited.
};

}  // namespace gradquorum
