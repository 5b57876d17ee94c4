/// A thread pool whose callers work too: any number of calls at once, fork-safe, joined at exit.
#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <mutex>
#include <new>
#include <system_error>
#include <thread>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

#include "gradquorum/openmp.hpp"
#include "gradquorum/system.hpp"

namespace gradquorum {

/// Nearest even, subnormals kept, for the lifetime of the object: another library of the process
/// may have set flush-to-zero in this thread, which must not change results.
class [[maybe_unused]] FloatModes {
 public:
  FloatModes() : before_(enter()) {}
  /// Sets what current() has returned in some thread, in place of ours.
  explicit FloatModes(std::uint64_t modes) : before_(current()) { leave(modes); }
  ~FloatModes() { leave(before_); }
  FloatModes(const FloatModes&) = delete;
  FloatModes& operator=(const FloatModes&) = delete;

  /// The modes of this thread.
  static std::uint64_t current() {
    std::uint64_t modes = 0;
#if defined(__x86_64__)
    modes = _mm_getcsr();
#elif defined(__aarch64__)
    __asm__ volatile("mrs %0, fpcr" : "=r"(modes));
#endif
    return modes;
  }

  /// Sets them without an object; returns the thread's modes before, for leave().
  static std::uint64_t enter() {
    const std::uint64_t before = current();
#if defined(__x86_64__)
    leave(0x1f80u);
#else
    leave(0);
#endif
    return before;
  }

  /// Sets what enter() has returned.
  static void leave([[maybe_unused]] std::uint64_t before) {
#if defined(__x86_64__)
    _mm_setcsr(static_cast<unsigned>(before));
#elif defined(__aarch64__)
    __asm__ volatile("msr fpcr, %0" : : "r"(before) : "memory");
#endif
  }

 private:
  const std::uint64_t before_;  ///< Modes of the thread before.
};

/// How long a thread waits without sleeping: about what it takes to wake one on a busy host of virtual machines.
inline constexpr std::chrono::microseconds spin_time{200};
/// A job that follows the last so soon is taken for one of a series.
inline constexpr std::chrono::microseconds series_gap{50};

/// Waits up to spin_time for what another thread is about to do.
template <class Done>
void spin_until(Done&& done) {
  const auto until = std::chrono::steady_clock::now() + spin_time;
  while (std::chrono::steady_clock::now() < until) {
    for (int i = 0; i < 16; ++i) {
      if (done()) return;
#if defined(__x86_64__)
      _mm_pause();
#elif defined(__aarch64__)
      __asm__ volatile("isb");
#endif
    }
  }
}

/// As a number of threads: the caller's, and those of OpenMP while they spin. That takes no core from anybody.
inline constexpr std::size_t idle_threads = 0;

/// Runs the pieces of jobs on the callers' threads and on helpers started on demand, or on OpenMP's while they spin.
class ThreadPool {
 public:
  /// Calls task(i) once for each i < count, on at most `num_threads` threads, the caller's among them.
  /// Returns when all have ended; the first exception of a task is thrown here, the rest is not started.
  /// Without `wake` only helpers take part that are still awake: waking one can take as long as copying half a megabyte.
  /// But they are woken for a job that follows the last within series_gap, as they will stay awake for the next ones.
  template <class Task>
  static void run(std::size_t num_threads, std::size_t count, Task&& task, bool wake = true) {
    const FloatModes modes;
    if (count <= 1) {
      if (count == 1) task(std::size_t{0});
      return;
    }
    ThreadPool& pool = current();
    const Working working(pool.working_);
    std::size_t team = num_threads == 1 ? 0 : OpenMpTeam::available(wake && num_threads != idle_threads);
    if (2 * team < num_threads) team = 0;  // It has a thread for each core unless it was told to have fewer.
    if (num_threads == idle_threads) num_threads = team;
    if (num_threads <= 1) {
      for (std::size_t i = 0; i < count; ++i) task(i);
      return;
    }
    Job job(count, std::min(num_threads, count) - 1,
            [](void* self, std::size_t i) { (*static_cast<std::remove_reference_t<Task>*>(self))(i); }, &task);
    team != 0 ? pool.run_on_team(job) : pool.run(job, wake);
    if (job.error) std::rethrow_exception(job.error);
  }

  /// How many of so many threads a caller can use without taking cores from jobs that run already; at least 1.
  static std::size_t spare(std::size_t num_threads) {
    const std::size_t working = current().working_.load(std::memory_order_relaxed);
    return num_threads > working + 1 ? num_threads - working : 1;
  }

  /// Most helper threads of a process.
  static constexpr std::size_t max_helpers = 255;

 private:
  /// Pieces of a job that follow each other. Each thread begins with a share of its own and then helps with the others:
  /// so it reads memory in one stretch, which the processor fetches ahead, and seldom counts where another one does.
  struct alignas(64) Share {
    std::atomic<std::size_t> next{0};  ///< Next piece; atomic.
    std::size_t end = 0;               ///< Behind the last one.
  };

  /// Most shares of a job; further threads begin in the same ones.
  static constexpr std::size_t max_shares = 16;

  /// One call of run(); lives on its caller's stack.
  struct Job {
    Job(std::size_t count, std::size_t helpers_in, void (*call_in)(void*, std::size_t), void* self_in)
        : num_shares(std::min(helpers_in + 1, max_shares)), helpers(helpers_in), call(call_in), self(self_in) {
      for (std::size_t s = 0; s < num_shares; ++s) {
        shares[s].next.store(count * s / num_shares, std::memory_order_relaxed);
        shares[s].end = count * (s + 1) / num_shares;
      }
    }
    std::array<Share, max_shares> shares;   ///< All pieces.
    const std::size_t num_shares;           ///< Those in use.
    const std::size_t helpers;              ///< Most helpers wanted.
    void (*const call)(void*, std::size_t); ///< Runs one piece.
    void* const self;                       ///< The task.
    std::atomic<bool> over{false};          ///< All pieces are begun, or one has thrown; atomic.
    std::exception_ptr error;               // Guarded by: the pool's mutex_ while helpers run
    std::size_t joined = 0;                 // Guarded by: the pool's mutex_
    std::atomic<std::size_t> active{0};     ///< Helpers at work; changed with the pool's mutex_ held.
    std::condition_variable idle;           ///< Signalled when active falls to 0.
    Job* link = nullptr;                    // Guarded by: the pool's mutex_
  };

  /// Counts a thread as at work for the lifetime of the object.
  class Working {
   public:
    explicit Working(std::atomic<std::size_t>& count) : count_(count) { count_.fetch_add(1, std::memory_order_relaxed); }
    ~Working() { count_.fetch_sub(1, std::memory_order_relaxed); }
    Working(const Working&) = delete;
    Working& operator=(const Working&) = delete;

   private:
    std::atomic<std::size_t>& count_;  ///< Of the pool.
  };

  /// The pool of this process, made when first needed and never destroyed.
  static ThreadPool& current() {
    static ThreadPool* const pool = make();
    return *pool;
  }

  /// Makes it, and says what happens at exit and at a fork.
  static ThreadPool* make() {
    ThreadPool* const pool = new ThreadPool();
    os::join_at_exit([] { current().stop(); });
    // A child begins anew in the same place: its mutex may be locked for ever, its threads did not come along.
    os::at_fork(nullptr, nullptr, [] { new (&current()) ThreadPool(); });
    return pool;
  }

  /// Works on the job until no piece is left, as its thread of that number; the caller's is 0.
  static std::exception_ptr work(Job& job, std::size_t number) noexcept {
    std::exception_ptr error;
    try {
      for (std::size_t s = 0; s < job.num_shares; ++s) {
        Share& share = job.shares[(number + s) % job.num_shares];
        while (!job.over.load(std::memory_order_relaxed)) {
          const std::size_t i = share.next.fetch_add(1, std::memory_order_relaxed);
          if (i >= share.end) break;
          job.call(job.self, i);
        }
      }
    } catch (...) {
      error = std::current_exception();
    }
    job.over.store(true, std::memory_order_relaxed);
    return error;
  }

  /// Has OpenMP's threads work on the job.
  void run_on_team(Job& job) {
    OpenMpTeam::run([this, &job](std::size_t number) {
      if (number > job.helpers) return;
      const FloatModes modes;
      if (std::exception_ptr error = work(job, number)) {
        const std::lock_guard<std::mutex> lock(mutex_);
        if (!job.error) job.error = std::move(error);
      }
    });
  }

  /// Offers the job to the helpers, works on it, and waits for those that joined.
  void run(Job& job, bool wake) {
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      wake = wake || std::chrono::steady_clock::now() < last_end_ + series_gap;
      if (!stopped_) {
        if (wake) grow(job.helpers);
        job.link = jobs_;
        jobs_ = &job;
        posted_.fetch_add(1, std::memory_order_relaxed);
      }
    }
    for (std::size_t i = 0; wake && i < job.helpers; ++i) wake_.notify_one();
    std::exception_ptr error = work(job, 0);
    std::unique_lock<std::mutex> lock(mutex_);
    for (Job** place = &jobs_; *place != nullptr; place = &(*place)->link) {
      if (*place == &job) {
        *place = job.link;
        break;
      }
    }
    if (job.active != 0) {
      lock.unlock();
      spin_until([&job] { return job.active.load(std::memory_order_relaxed) == 0; });
      lock.lock();
    }
    job.idle.wait(lock, [&job] { return job.active == 0; });
    if (error && !job.error) job.error = error;
    last_end_ = std::chrono::steady_clock::now();
  }

  /// Starts helpers until there are `wanted`; fewer if the system gives no more. With mutex_ held.
  void grow(std::size_t wanted) noexcept {
    wanted = std::min(wanted, max_helpers);
    if (num_helpers_ >= wanted) return;
    const os::SignalsBlocked blocked;
    try {
      for (; num_helpers_ < wanted; ++num_helpers_) helpers_[num_helpers_] = std::thread([this] { help(); });
    } catch (const std::exception&) {  // The callers do the work alone.
    }
  }

  /// A job that still wants helpers, or null. With mutex_ held.
  Job* wanting() noexcept {
    for (Job* job = jobs_; job != nullptr; job = job->link)
      if (job->joined < job->helpers && !job->over.load(std::memory_order_relaxed)) return job;
    return nullptr;
  }

  /// The life of a helper.
  void help() noexcept {
    const FloatModes modes;
    os::unbind_thread();
    std::unique_lock<std::mutex> lock(mutex_);
    for (;;) {
      Job* job = nullptr;
      wake_.wait(lock, [&] { return stopped_ || (job = wanting()) != nullptr; });
      if (stopped_) return;
      const std::size_t number = ++job->joined;
      ++job->active;
      lock.unlock();
      std::exception_ptr error;
      {
        const Working working(working_);
        error = work(*job, number);
      }
      lock.lock();
      if (error && !job->error) job->error = std::move(error);
      error = nullptr;
      if (--job->active == 0) job->idle.notify_all();  // Under the lock: the job dies right after.
      const std::size_t posted = posted_.load(std::memory_order_relaxed);
      lock.unlock();
      spin_until([this, posted] { return posted_.load(std::memory_order_relaxed) != posted; });  // Merges have two.
      lock.lock();
    }
  }

  /// Joins the helpers; calls that still run go on alone. The pool itself stays valid.
  void stop() noexcept {
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      stopped_ = true;  // From here on nobody starts helpers.
    }
    wake_.notify_all();
    for (std::size_t i = 0; i < num_helpers_; ++i) helpers_[i].join();
  }

  std::mutex mutex_;                  ///< Held for a few steps only, never during a piece.
  std::condition_variable wake_;      ///< A job came, or the pool stops.
  Job* jobs_ = nullptr;               // Guarded by: mutex_
  std::atomic<std::size_t> working_{0}; ///< Threads that run pieces, callers and helpers; atomic.
  std::atomic<std::size_t> posted_{0};  ///< Jobs that came so far; changed with mutex_ held.
  std::chrono::steady_clock::time_point last_end_;  // Of the last job. Guarded by: mutex_
  bool stopped_ = false;              // Guarded by: mutex_
  std::size_t num_helpers_ = 0;       // Guarded by: mutex_
  std::array<std::thread, max_helpers> helpers_;  // Guarded by: mutex_
};

}  // namespace gradquorum
