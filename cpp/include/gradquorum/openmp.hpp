/// The threads of an OpenMP runtime that the process has loaded, such as PyTorch's. Nothing is linked to one.
///
/// They spin for milliseconds after each operation. Helpers of our own would have to take the cores from them, so a job
/// runs on them while they spin. Once they sleep they are left alone: woken, they would spin on cores that workers need.
#pragma once

#include <atomic>
#include <cstddef>

#if defined(__linux__)
#include <pthread.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#endif

namespace gradquorum {

/// The team of the main thread. No other thread uses it, as each would start a team of its own; nor does a forked
/// child, whose team has stayed behind. So only the main thread reads and writes the members.
class OpenMpTeam {
 public:
  /// The functions of a runtime.
  struct Runtime {
    void (*parallel)(void (*)(void*), void*, unsigned, unsigned);  ///< GOMP_parallel.
    int (*max_threads)();                                          ///< omp_get_max_threads.
    int (*thread_number)();                                        ///< omp_get_thread_num.
    int (*pause)(int);                                             ///< omp_pause_resource_all.
  };

#if defined(__linux__)
  /// Uses a runtime from now on. To be called once, by any thread of a process that is not a forked child.
  static void adopt(const Runtime& runtime) {
    runtime_ = runtime;
    process_.store(getpid(), std::memory_order_release);
  }

  /// The size of the team if a job of the caller should run on it, else 0. Whether it spins can only be seen of a team
  /// that has had a job; with `may_start` it gets one for that.
  static std::size_t available(bool may_start) {
    if (!is_main_thread() || at_work_) return 0;
    const int size = runtime_.max_threads();
    if (size <= 1) return 0;
    timespec before{}, after{};  // The clock of a thread goes on only while it has a core.
    const bool known = known_ && clock_gettime(clock_, &before) == 0 && clock_gettime(clock_, &after) == 0;
    return (known ? before.tv_nsec != after.tv_nsec : may_start) ? static_cast<std::size_t>(size) : 0;
  }

  /// Calls work(number), which must not throw, on each thread of the team. A smaller team would end the other threads.
  template <class Work>
  static void run(Work work) {
    at_work_ = true;
    runtime_.parallel(
        [](void* self) {
          const int number = runtime_.thread_number();
          if (number == 1) known_ = pthread_getcpuclockid(pthread_self(), &clock_) == 0;  // The main thread waits.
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
  static bool is_main_thread() {
    const pid_t process = process_.load(std::memory_order_acquire);
    return process != 0 && syscall(SYS_gettid) == process;
  }

  static inline Runtime runtime_{};              ///< Written once, before process_.
  static inline std::atomic<pid_t> process_{0};  ///< That adopted it, or 0; atomic.
  static inline bool at_work_ = false;           ///< The main thread is in run().
  static inline bool known_ = false;             ///< clock_ is set.
  static inline clockid_t clock_{};              ///< Of the team's second thread, which may have ended since.
#else
  static void adopt(const Runtime&) {}
  static std::size_t available(bool) { return 0; }
  template <class Work>
  static void run(Work) {}
  static void end() {}
#endif
};

}  // namespace gradquorum
