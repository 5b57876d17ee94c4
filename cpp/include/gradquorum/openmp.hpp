/// The threads of an OpenMP runtime that the process has loaded, such as PyTorch's. Nothing is linked to one.
///
/// They spin for milliseconds after each operation. Helpers of our own would have to take the cores from them, so a job
/// runs on them while they spin. Once they sleep they are left alone: woken, they would spin on cores that workers need.
#pragma once

#include <atomic>
#include <cstddef>

#include "gradquorum/system.hpp"

namespace gradquorum {

/// The team of the main thread. No other thread uses it, as each would start a team of its own; nor does a forked
/// child, whose team has stayed behind. So only the main thread reads and writes the members. Where the
/// system does not tell which thread that is, the team is never used.
class OpenMpTeam {
 public:
  /// The functions of a runtime.
  struct Runtime {
    void (*parallel)(void (*)(void*), void*, unsigned, unsigned);  ///< GOMP_parallel.
    int (*max_threads)();                                          ///< omp_get_max_threads.
    int (*thread_number)();                                        ///< omp_get_thread_num.
    int (*pause)(int);                                             ///< omp_pause_resource_all.
  };

  /// Uses a runtime from now on. To be called once, by any thread of a process that is not a forked child.
  static void adopt(const Runtime& runtime) {
    runtime_ = runtime;
    main_thread_.store(os::main_thread_id(), std::memory_order_release);
  }

  /// The size of the team if a job of the caller should run on it, else 0. Whether it spins can only be seen of a team
  /// that has had a job; with `may_start` it gets one for that.
  static std::size_t available(bool may_start) {
    if (!is_main_thread() || at_work_) return 0;
    const int size = runtime_.max_threads();
    if (size <= 1) return 0;
    using State = os::ThreadClock::State;
    const State state = known_ ? clock_.state() : State::unknown;
    return (state == State::unknown ? may_start : state == State::running) ? static_cast<std::size_t>(size) : 0;
  }

  /// Calls work(number), which must not throw, on each thread of the team. A smaller team would end the other threads.
  template <class Work>
  static void run(Work work) {
    at_work_ = true;
    runtime_.parallel(
        [](void* self) {
          const int number = runtime_.thread_number();
          if (number == 1) known_ = clock_.watch_this_thread();  // The main thread waits.
          (*static_cast<Work*>(self))(static_cast<std::size_t>(number));
        },
        &work, 0, 0);
    at_work_ = false;
  }

  /// To be called before a fork. Ends a team that may be of our making: OpenMP would wait for it in the child for ever.
  static void end() {
    if (!is_main_thread() || !known_) return;
    known_ = false;
    runtime_.pause(1);  // omp_pause_soft
  }

 private:
  /// True in the main thread of the process that has adopted a runtime.
  static bool is_main_thread() {
    const int id = main_thread_.load(std::memory_order_acquire);
    return id != 0 && os::thread_id() == id;
  }

  static inline Runtime runtime_{};                ///< Written once, before main_thread_.
  static inline std::atomic<int> main_thread_{0};  ///< Of the process that adopted it, or 0; atomic.
  static inline bool at_work_ = false;             ///< The main thread is in run().
  static inline bool known_ = false;               ///< clock_ is set.
  static inline os::ThreadClock clock_{};          ///< Of the team's second thread, which may have ended since.
};

}  // namespace gradquorum
