/// A caching allocator for 64-byte-aligned memory. The cache has a size limit, and can be emptied on demand.
///
/// New memory causes page faults, which cost more than our arithmetic on that memory. So freed buffers are reused.
#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <new>
#include <utility>

#include "gradquorum/system.hpp"

#if defined(__SANITIZE_ADDRESS__)
#define GRADQUORUM_ASAN
#elif defined(__has_feature)  // Clang reports ASan this way.
#if __has_feature(address_sanitizer)
#define GRADQUORUM_ASAN
#endif
#endif
#if defined(GRADQUORUM_ASAN)
#include <sanitizer/asan_interface.h>
#endif

namespace gradquorum {

#if defined(GRADQUORUM_ASAN)
inline constexpr bool pool_keeps = false;  // Cache nothing, because reuse would hide a use after free.
#else
inline constexpr bool pool_keeps = true;
#endif

/// A snapshot of the memory pool's statistics.
struct PoolStats {
  std::size_t kept_bytes;   ///< Bytes of free buffers that are cached for reuse.
  std::size_t live_bytes;   ///< Bytes of buffers in use.
  std::size_t live_buffers; ///< Number of buffers in use.
  std::size_t cap_bytes;    ///< The maximum of kept_bytes.
};

/// The allocator. Each process has one. It is never destroyed, so that Python can free an array even during shutdown.
///
/// A *piece* is one allocation. Its size is rounded up to a *size class*, of which there are four per power of two. A
/// *shelf* is a set of free lists, one per class. There is one common shelf. Each CPU core also has its own shelf for
/// *scratch* memory, which is allocated and freed within one call.
class MemoryPool {
 public:
  /// Returns the pool of this process.
  static MemoryPool& instance() {
    static MemoryPool* const pool = make();
    return *pool;
  }

  /// The shelf that all cores share, for all sizes. A shelf is identified by the index of its first list in free_.
  static constexpr std::size_t common_shelf = 0;

  /// Returns the shelf for scratch memory. Medium-sized pieces use the calling core's own shelf, because they may
  /// still be in that core's caches when they are reused. All other sizes use the common shelf.
  static std::size_t scratch_shelf(std::size_t bytes) noexcept {
    if (bytes < own_from_bytes || bytes >= exact_bytes) return common_shelf;
    return num_classes + os::current_core() % num_own_shelves * num_own_classes;
  }

  /// Allocates at least `bytes`, aligned to 64, and stores the actual size in `capacity`. Throws std::bad_alloc.
  void* allocate(std::size_t bytes, std::size_t& capacity, std::size_t shelf = common_shelf) {
    fail_if_told();
    const std::size_t index = shelf + class_of(bytes, capacity);
    if (pool_keeps) {
      const std::lock_guard<std::mutex> lock(mutex_);
      const std::size_t last = index + (bytes < exact_bytes ? search_classes : 1);
      for (std::size_t i = index; i < last; ++i) {
        if (Free* const piece = free_[i]) {
          free_[i] = piece->next;
          capacity = piece->capacity;
          kept_bytes_ -= capacity;
          used_at_[i] = ++clock_;
          count_live(capacity);
          return piece;
        }
      }
    }
    void* piece = from_system(capacity);
    if (piece == nullptr && trim() > 0) piece = from_system(capacity);
    if (piece == nullptr) throw std::bad_alloc();
#if defined(GRADQUORUM_ASAN)  // Poison the bytes that rounding up added, so that ASan detects an overrun.
    ASAN_POISON_MEMORY_REGION(static_cast<unsigned char*>(piece) + bytes, capacity - bytes);
#endif
    const std::lock_guard<std::mutex> lock(mutex_);
    used_at_[index] = ++clock_;
    count_live(capacity);
    return piece;
  }

  /// Puts a piece back on the shelf that it was allocated from. Never fails.
  void release(void* piece, std::size_t capacity, std::size_t shelf = common_shelf) noexcept {
#if defined(GRADQUORUM_ASAN)
    ASAN_UNPOISON_MEMORY_REGION(piece, sizeof(Free));
#endif
    Free* dropped = nullptr;
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      live_bytes_ -= capacity;
      --live_buffers_;
      if (pool_keeps && capacity <= cap_bytes_) {
        std::size_t same = 0;
        const std::size_t index = shelf + class_of(capacity, same);
        free_[index] = new (piece) Free{free_[index], capacity};
        kept_bytes_ += capacity;
        if (kept_bytes_ > cap_bytes_) dropped = evict(cap_bytes_);
      } else {
        dropped = new (piece) Free{nullptr, capacity};
      }
    }
    to_system(dropped);
  }

  /// Frees all cached pieces of at least `min_bytes`. Returns the number of bytes freed.
  std::size_t trim(std::size_t min_bytes = 0) noexcept {
    Free* dropped = nullptr;
    std::size_t bytes = 0;
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      bytes = kept_bytes_;
      for (Free*& pieces : free_)  // All pieces of a class have the same size.
        while (pieces != nullptr && pieces->capacity >= min_bytes) unlink(pieces, dropped);
      bytes -= kept_bytes_;
    }
    to_system(dropped);
    return bytes;
  }

  /// Sets the maximum number of cached bytes, and frees any excess.
  void set_cap(std::size_t bytes) noexcept {
    Free* dropped = nullptr;
    {
      const std::lock_guard<std::mutex> lock(mutex_);
      cap_bytes_ = bytes;
      dropped = evict(bytes);
    }
    to_system(dropped);
  }

  /// Returns the current statistics.
  PoolStats stats() noexcept {
    const std::lock_guard<std::mutex> lock(mutex_);
    return PoolStats{kept_bytes_, live_bytes_, live_buffers_, cap_bytes_};
  }

  /// For tests: lets `count` more allocations succeed, and fails the next one. A negative count disables this.
  void fail_after(long count) noexcept { fail_after_.store(count, std::memory_order_relaxed); }

  /// Counts one allocation towards fail_after(), and throws std::bad_alloc if that allocation is the one to fail.
  void fail_if_told() {
    if (fail_after_.load(std::memory_order_relaxed) < 0) return;
    if (fail_after_.fetch_sub(1, std::memory_order_relaxed) == 0) throw std::bad_alloc();
  }

 private:
  /// The header of a free piece. It is stored inside the piece, so caching needs no extra memory.
  struct Free {
    Free* next;            ///< Next free piece of the class.
    std::size_t capacity;  ///< Size of this piece.
  };

  static constexpr std::size_t num_classes = 256;   ///< Enough for 2^56 bytes.
  /// The number of classes that allocate() searches for a free piece, starting with the smallest that fits.
  /// A reused piece may therefore be about 1.7 times the size needed.
  static constexpr std::size_t search_classes = 3;
  /// From this size on, allocate() searches only the smallest class that fits.
  static constexpr std::size_t exact_bytes = std::size_t{1} << 20;
  static constexpr std::size_t huge_bytes = std::size_t{1} << 22;  ///< From this size on, huge pages are requested.
  /// The minimum size for a core's own shelf. Smaller pieces are cheap to fetch from another core's cache.
  static constexpr std::size_t own_from_bytes = std::size_t{1} << 14;
  /// The number of per-core shelves. On a machine with more cores, several cores share a shelf.
  static constexpr std::size_t num_own_shelves = 32;
  /// The number of free lists in a core's own shelf. It is enough for any request smaller than exact_bytes.
  static constexpr std::size_t num_own_classes = 56;
  static constexpr std::size_t num_lists = num_classes + num_own_shelves * num_own_classes;

  /// Creates the pool. Fork handlers keep it usable in a child, whatever other threads were doing during the fork.
  static MemoryPool* make() {
    MemoryPool* const pool = new MemoryPool();  // Never deleted: see the class comment.
    os::at_fork([] { instance().mutex_.lock(); }, [] { instance().mutex_.unlock(); },
                [] { instance().mutex_.unlock(); });
    return pool;
  }

  /// Returns the size class for `bytes`, and stores the size of that class's pieces in `capacity`.
  static std::size_t class_of(std::size_t bytes, std::size_t& capacity) {
    if (bytes > (std::size_t{1} << 56)) throw std::bad_alloc();
    if (bytes <= 256) {
      const std::size_t units = bytes <= 64 ? 1 : (bytes + 63) / 64;
      capacity = units * 64;
      return units - 1;
    }
    const unsigned log = 63u - static_cast<unsigned>(__builtin_clzll(bytes - 1));  // 8 and up
    const std::size_t step = std::size_t{1} << (log - 2);
    const std::size_t steps = (bytes + step - 1) / step;  // 5 .. 8
    capacity = steps * step;
    return 4 + (log - 8) * 4 + (steps - 5);
  }

  /// Allocates new memory, or returns null.
  static void* from_system(std::size_t capacity) noexcept { return os::allocate(capacity, capacity >= huge_bytes); }

  /// Frees a list of pieces.
  static void to_system(Free* piece) noexcept {
    while (piece != nullptr) {
      Free* const next = piece->next;
      os::release(piece);
      piece = next;
    }
  }

  /// Shrinks the cache to at most `keep` bytes, starting with the least recently used free list. Returns the removed
  /// pieces, which the caller must free. Requires mutex_.
  Free* evict(std::size_t keep) noexcept {
    Free* dropped = nullptr;
    while (kept_bytes_ > keep) {
      std::size_t oldest = num_lists;
      for (std::size_t i = 0; i < num_lists; ++i)
        if (free_[i] != nullptr && (oldest == num_lists || used_at_[i] < used_at_[oldest])) oldest = i;
      if (oldest == num_lists) break;
      while (kept_bytes_ > keep && free_[oldest] != nullptr) unlink(free_[oldest], dropped);
    }
    return dropped;
  }

  /// Moves the first piece of a free list to the list `dropped`. Requires mutex_.
  void unlink(Free*& pieces, Free*& dropped) noexcept {
    Free* const piece = pieces;
    pieces = piece->next;
    kept_bytes_ -= piece->capacity;
    piece->next = dropped;
    dropped = piece;
  }

  /// Counts a piece as in use. Requires mutex_.
  void count_live(std::size_t capacity) noexcept {
    live_bytes_ += capacity;
    ++live_buffers_;
  }

  std::mutex mutex_;                                 ///< Held only briefly.
  std::array<Free*, num_lists> free_{};              // Guarded by: mutex_
  /// For each free list, the value of clock_ at the last allocation for that list. clock_ counts allocations.
  std::array<std::uint64_t, num_lists> used_at_{};   // Guarded by: mutex_
  std::uint64_t clock_ = 0;                          // Guarded by: mutex_
  std::size_t kept_bytes_ = 0;                       // Guarded by: mutex_
  std::size_t live_bytes_ = 0;                       // Guarded by: mutex_
  std::size_t live_buffers_ = 0;                     // Guarded by: mutex_
  std::size_t cap_bytes_ = std::size_t{512} << 20;   // Guarded by: mutex_
  std::atomic<long> fail_after_{-1};                 // Atomic; tests only.
};

/// A move-only owner of one piece of the memory pool. A moved-from buffer is empty.
class Buffer {
 public:
  Buffer() = default;

  /// Allocates at least `bytes` of uninitialized memory, or nothing for 0 bytes. Throws std::bad_alloc.
  explicit Buffer(std::size_t bytes) : Buffer(bytes, MemoryPool::common_shelf) {}
  /// Allocates memory that is written and freed within one call. It prefers memory that this core used last, because
  /// cache lines that another core wrote must first be fetched from that core.
  static Buffer scratch(std::size_t bytes) { return Buffer(bytes, MemoryPool::scratch_shelf(bytes)); }
  /// Takes ownership of the other buffer's memory.
  Buffer(Buffer&& other) noexcept { swap(other); }
  /// Releases this buffer's memory, and takes ownership of the other buffer's.
  Buffer& operator=(Buffer&& other) noexcept {
    Buffer(std::move(other)).swap(*this);
    return *this;
  }
  Buffer(const Buffer&) = delete;
  Buffer& operator=(const Buffer&) = delete;
  /// Releases the memory to the pool.
  ~Buffer() {
    if (data_ != nullptr) MemoryPool::instance().release(data_, capacity_, shelf_);
  }

  /// Swaps the contents of two buffers.
  void swap(Buffer& other) noexcept {
    std::swap(data_, other.data_);
    std::swap(size_, other.size_);
    std::swap(capacity_, other.capacity_);
    std::swap(shelf_, other.shelf_);
  }

  /// Returns the memory as an array of T.
  template <class T>
  T* as() const noexcept {
    return static_cast<T*>(data_);
  }
  unsigned char* bytes() const noexcept { return static_cast<unsigned char*>(data_); }  ///< The memory.
  std::size_t size() const noexcept { return size_; }                                  ///< The requested size.

 private:
  Buffer(std::size_t bytes, std::size_t shelf) : size_(bytes), shelf_(shelf) {
    if (bytes != 0) data_ = MemoryPool::instance().allocate(bytes, capacity_, shelf);
  }

  void* data_ = nullptr;      ///< Start of the piece, or null.
  std::size_t size_ = 0;      ///< The requested size in bytes.
  std::size_t capacity_ = 0;  ///< The actual size in bytes.
  std::size_t shelf_ = 0;     ///< The shelf that the piece returns to.
};

}  // namespace gradquorum
