/// A thread pool in which the calling thread also works. It supports concurrent calls, is fork-safe, and joins its
/// threads at exit.
///
/// A *job* is one call of ThreadPool::run(), and a *piece* is one iteration of its loop. The *helpers* are the pool's
/// own threads. The *team* is the set of PyTorch's OpenMP threads (see openmp.hpp). A job can run on the team instead
/// of on the helpers.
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

/// Sets this thread's floating-point modes for the lifetime of the object: round to nearest even, and keep subnormal
/// numbers. Another library may have set the thread to flush subnormals to zero, which would change our results.
class [[maybe_unused]] FloatModes {
 public:
  FloatModes() : before_(enter()) { count(); }
  /// Sets the given modes instead of our defaults. `modes` must be a result of current(), from any thread.
  explicit FloatModes(std::uint64_t modes) : before_(current()) {
    count();
    leave(modes);
  }
  ~FloatModes() {
    --depth_;
    leave(before_);
  }
  FloatModes(const FloatModes&) = delete;
  FloatModes& operator=(const FloatModes&) = delete;

  /// Returns the modes of this thread.
  static std::uint64_t current() {
    std::uint64_t modes = 0;
#if defined(__x86_64__)
    modes = _mm_getcsr();
#elif defined(__aarch64__)
    __asm__ volatile("mrs %0, fpcr" : "=r"(modes));
#endif
    return modes;
  }

  /// Returns the modes that the program has set for this thread, which are those outside all FloatModes objects.
  static std::uint64_t programs() { return depth_ == 0 ? current() : outermost_; }

  /// Returns `modes`, changed so that subnormal operands and results count as zero.
  static std::uint64_t flushing(std::uint64_t modes) {
#if defined(__x86_64__)
    return modes | 0x8040u;  // FTZ and DAZ
#elif defined(__aarch64__)
    return modes | 1u << 24;  // FZ
#else
    return modes;
#endif
  }

  /// Sets our default modes, as the constructor does. Returns the previous modes, to pass to leave().
  static std::uint64_t enter() {
    const std::uint64_t before = current();
#if defined(__x86_64__)
    leave(0x1f80u);
#else
    leave(0);
#endif
    return before;
  }

  /// Restores the modes that enter() returned.
  static void leave([[maybe_unused]] std::uint64_t before) {
#if defined(__x86_64__)
    _mm_setcsr(static_cast<unsigned>(before));
#elif defined(__aarch64__)
    __asm__ volatile("msr fpcr, %0" : : "r"(before) : "memory");
#endif
  }

 private:
  /// Counts this object, and remembers the program's modes if it is the thread's first.
  void count() const {
    if (depth_++ == 0) outermost_ = before_;
  }

  const std::uint64_t before_;                              ///< The thread's previous modes.
  static inline thread_local int depth_ = 0;                ///< Number of objects that are alive in this thread.
  static inline thread_local std::uint64_t outermost_ = 0;  ///< `before_` of the first of those objects.
};

/// How long a thread spins (busy-waits) before it sleeps. Spinning can avoid a wake-up, which takes about this long on
/// a busy VM host.
inline constexpr std::chrono::microseconds spin_time{200};
/// A job that starts this soon after the previous one always wakes the helpers, because more jobs are likely.
inline constexpr std::chrono::microseconds series_gap{50};

/// Spins until done() returns true, for at most spin_time.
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

/// Pass this as `num_threads` to ThreadPool::run() to wake no thread. The job runs on the calling thread, and also on
/// the team if the team is spinning. OpenMP's threads spin for milliseconds after each PyTorch operation.
inline constexpr std::size_t idle_threads = 0;

/// Runs the pieces of a job on the calling thread, and on lazily started helper threads or OpenMP's spinning threads.
class ThreadPool {
 public:
  /// Calls task(i) once for each i < count, on at most `num_threads` threads, including the caller's. Returns when all
  /// calls have finished. If a call throws, the remaining ones are skipped, and the first exception is rethrown here.
  ///
  /// Pass `wake = false` if the job is too short to be worth waking a helper. Sleeping helpers are then woken only if
  /// the job starts within series_gap after the previous job ended.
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
    if (2 * team < num_threads) team = 0;  // The team is too small, so use our helpers instead.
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

  /// Returns `num_threads` minus the number of threads that are already working on jobs, but at least 1.
  static std::size_t spare(std::size_t num_threads) {
    const std::size_t working = current().working_.load(std::memory_order_relaxed);
    return num_threads > working + 1 ? num_threads - working : 1;
  }

  static constexpr std::size_t max_helpers = 255;

 private:
  /// Consecutive pieces of a job. Each thread starts on its own share, and then takes pieces from the other shares.
  /// A thread's reads are then sequential, which helps the hardware prefetcher. Threads also rarely contend for `next`.
  struct alignas(64) Share {
    std::atomic<std::size_t> next{0};  ///< The next piece to run.
    std::size_t end = 0;               ///< One past the last piece.
  };

  /// The maximum number of shares per job. With more threads than this, several threads start on the same share.
  static constexpr std::size_t max_shares = 16;

  /// One call of run(). It lives on the caller's stack.
  struct Job {
    Job(std::size_t count, std::size_t helpers_in, void (*call_in)(void*, std::size_t), void* self_in)
        : num_shares(std::min(helpers_in + 1, max_shares)), helpers(helpers_in), call(call_in), self(self_in) {
      for (std::size_t s = 0; s < num_shares; ++s) {
        shares[s].next.store(count * s / num_shares, std::memory_order_relaxed);
        shares[s].end = count * (s + 1) / num_shares;
      }
    }
    std::array<Share, max_shares> shares;   ///< All pieces.
    const std::size_t num_shares;           ///< The number of shares in use.
    const std::size_t helpers;              ///< The maximum number of helpers.
    void (*const call)(void*, std::size_t); ///< Runs one piece.
    void* const self;                       ///< The task.
    std::atomic<bool> over{false};          ///< Set once all pieces have started, or one has thrown.
    std::exception_ptr error;               // Guarded by: the pool's mutex_ while helpers run
    /// Number of helpers that have started on this job.
    std::size_t joined = 0;                 // Guarded by: the pool's mutex_
    std::atomic<std::size_t> active{0};     ///< Number of working helpers. Modified only under the pool's mutex_.
    std::condition_variable idle;           ///< Signaled when `active` drops to 0.
    /// The next job in the pool's list, jobs_.
    Job* link = nullptr;                    // Guarded by: the pool's mutex_
  };

  /// Counts a thread as working, for the lifetime of the object.
  class Working {
   public:
    explicit Working(std::atomic<std::size_t>& count) : count_(count) { count_.fetch_add(1, std::memory_order_relaxed); }
    ~Working() { count_.fetch_sub(1, std::memory_order_relaxed); }
    Working(const Working&) = delete;
    Working& operator=(const Working&) = delete;

   private:
    std::atomic<std::size_t>& count_;  ///< The pool's counter.
  };

  /// Returns the pool of this process. It is created on first use, and never destroyed.
  static ThreadPool& current() {
    static ThreadPool* const pool = make();
    return *pool;
  }

  /// Creates the pool, and registers its exit and fork handlers.
  static ThreadPool* make() {
    ThreadPool* const pool = new ThreadPool();
    os::join_at_exit([] { current().stop(); });
    // A forked child rebuilds the pool in place. The child inherits no helpers, and may inherit a locked mutex.
    os::at_fork(nullptr, nullptr, [] { new (&current()) ThreadPool(); });
    return pool;
  }

  /// Runs pieces of the job until none are left. `number` is this thread's index in the job, and is 0 for the caller.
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

  void run_on_team(Job& job) {
    // OpenMP may start its threads now. They inherit this thread's modes, and keep them for PyTorch's operations.
    const FloatModes inherited(FloatModes::programs());
    OpenMpTeam::run([this, &job](std::size_t number) {
      if (number > job.helpers) return;
      const FloatModes modes;
      if (std::exception_ptr error = work(job, number)) {
        const std::lock_guard<std::mutex> lock(mutex_);
        if (!job.error) job.error = std::move(error);
      }
    });
  }

  /// Posts the job to the helpers, works on it, and waits for the helpers that have started on it.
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

  /// Starts helpers until there are `wanted`, or until the OS cannot start more. Requires mutex_.
  void grow(std::size_t wanted) noexcept {
    wanted = std::min(wanted, max_helpers);
    if (num_helpers_ >= wanted) return;
    const os::SignalsBlocked blocked;
    try {
      for (; num_helpers_ < wanted; ++num_helpers_) helpers_[num_helpers_] = std::thread([this] { help(); });
    } catch (const std::exception&) {  // The jobs run with fewer helpers.
    }
  }

  /// Returns a job that needs more helpers, or null. Requires mutex_.
  Job* wanting() noexcept {
    for (Job* job = jobs_; job != nullptr; job = job->link)
      if (job->joined < job->helpers && !job->over.load(std::memory_order_relaxed)) return job;
    return nullptr;
  }

  /// Runs the main loop of a helper thread.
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
      if (--job->active == 0) job->idle.notify_all();  // Once we unlock, the caller may destroy the job.
      const std::size_t posted = posted_.load(std::memory_order_relaxed);
      lock.unlock();
      // Spin, because a second job often follows. For example, one job sorts ids, and the next sums their rows.
      spin_until([this, posted] { return posted_.load(std::memory_order_relaxed) != posted; });
      lock.lock();
    }
  }

  /// Joins the helpers. Jobs in progress continue on their callers' threads, and the pool stays valid.
  void stop() noexcept {
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      stopped_ = true;  // No helpers are started after this.
    }
    wake_.notify_all();
    for (std::size_t i = 0; i < num_helpers_; ++i) helpers_[i].join();
  }

  std::mutex mutex_;                  ///< Held only briefly, and never while a piece runs.
  std::condition_variable wake_;      ///< Signaled when a job is posted, or the pool stops.
  Job* jobs_ = nullptr;               // Guarded by: mutex_
  std::atomic<std::size_t> working_{0}; ///< Number of callers and helpers that are running pieces.
  std::atomic<std::size_t> posted_{0};  ///< Number of jobs posted so far. Modified only under mutex_.
  std::chrono::steady_clock::time_point last_end_;  // When the last job ended. Guarded by: mutex_
  bool stopped_ = false;              // Guarded by: mutex_
  std::size_t num_helpers_ = 0;       // Guarded by: mutex_
  std::array<std::thread, max_helpers> helpers_;  // Guarded by: mutex_
};

}  // namespace gradquorum
