/// Copying of values at memory bandwidth. *Streaming* means non-temporal stores, which bypass the CPU caches.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "gradquorum/dispatch.hpp"
#include "gradquorum/dtype.hpp"
#include "gradquorum/pool.hpp"
#include "gradquorum/threads.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

// `threshold(n)` is n, except in fuzzing builds, which scale it down.

/// The size of a *piece*, the number of bytes that one thread processes at a time.
inline constexpr std::size_t piece_bytes = threshold(1 << 18);
/// A smaller piece size, for short jobs such as `apply_grad`. A thread that finishes first spins briefly while it waits
/// for the others, and then sleeps. With small pieces, the others finish before it sleeps, which saves a slow wake-up.
inline constexpr std::size_t short_piece_bytes = piece_bytes / 4;
/// When gradients are summed, their rows are prefetched if they total at least this many bytes.
inline constexpr std::size_t fetch_bytes = threshold(1 << 19);
/// The usual minimum size at which a sum or a copy is written with streaming. Some cases stream at smaller sizes.
inline constexpr std::size_t stream_bytes = threshold(1 << 22);
/// The approximate total size of gradients that still fits in the CPU caches.
inline constexpr std::size_t cache_bytes = threshold(1 << 24);
/// The minimum size at which a sum or mean of sparse gradients is computed by several threads.
/// Dense gradients use a quarter of this size.
inline constexpr std::size_t spread_bytes = threshold(1 << 20);
/// The minimum size at which a copy also uses idle threads that are still spinning.
inline constexpr std::size_t spread_copy_bytes = threshold(1 << 19);
/// The minimum size at which a copy also wakes sleeping threads.
inline constexpr std::size_t wake_copy_bytes = threshold(1 << 21);

/// Returns whether to stream a gradient's copy. Streaming pays if the copy would be evicted from the caches before it
/// is summed. That happens if the gradient is large, or if the library's other buffers already fill the caches.
inline bool streaming_pays(std::size_t bytes) {
  return bytes >= stream_bytes || (bytes >= short_piece_bytes && MemoryPool::instance().stats().live_bytes >= cache_bytes);
}

/// Copies values. Returns false if `check` is set and a value is infinite or NaN. `spec` gives the dtype and the number
/// of threads. `beside` is a callback for unrelated work. It runs once, if possible while other threads copy, and its
/// exceptions propagate. `streams` requests streaming regardless of the size.
template <class Beside>
bool copy_values(const Spec& spec, const unsigned char* from, unsigned char* to, std::size_t bytes, bool check,
                 Beside&& beside, bool streams = false) {
  const std::size_t pieces = std::max<std::size_t>(1, (bytes + short_piece_bytes - 1) / short_piece_bytes);
  const bool aligned = reinterpret_cast<std::uintptr_t>(to) % 64 == 0;  // A caller's buffer may be unaligned.
  const bool stream = aligned && !check && (streams || streaming_pays(bytes));
  std::atomic<bool> finite{true};
  ThreadPool::run(bytes >= spread_copy_bytes ? ThreadPool::spare(spec.num_threads) : 1, pieces, [&](std::size_t i) {
    if (i == 0) beside();
    const std::size_t begin = i * short_piece_bytes;
    const std::size_t size = std::min(short_piece_bytes, bytes - begin);
    const std::size_t whole = stream ? size / 64 * 64 : 0;
    if (whole != 0) GRADQUORUM_DISPATCH(stream_copy(to + begin, from + begin, whole));
    if (whole != size) std::memcpy(to + begin + whole, from + begin + whole, size - whole);
    if (check && !all_finite(spec.storage, to + begin, size / item_bytes(spec.storage)))
      finite.store(false, std::memory_order_relaxed);
  }, bytes >= wake_copy_bytes);
  return finite.load(std::memory_order_relaxed);
}

/// Calls copy_values without a callback.
inline bool copy_values(const Spec& spec, const unsigned char* from, unsigned char* to, std::size_t bytes, bool check) {
  return copy_values(spec, from, to, bytes, check, [] {});
}

/// Calls `work`. Meanwhile another thread, if one is free, loads `values` into the shared CPU cache.
template <class Work>
void fetch_during(const Spec& spec, const unsigned char* values, std::size_t bytes, Work&& work) {
  if (bytes < wake_copy_bytes) return work();
  constexpr std::size_t most = std::size_t{1} << 23;  // Loading more would evict the first values again.
  constexpr std::size_t num_stretches = 8;            // Reading several regions at once uses the full bandwidth.
  alignas(64) std::atomic<bool> done{false};
  ThreadPool::run(ThreadPool::spare(spec.num_threads), 2, [&](std::size_t i) {
    if (i == 0) {
      work();
      done.store(true, std::memory_order_relaxed);
    } else {
      const volatile unsigned char* const lines = values;  // Real loads are faster than prefetch hints.
      const std::size_t stretch = std::min(bytes, most) / num_stretches;
      for (std::size_t at = 0; at < stretch && !done.load(std::memory_order_relaxed); at += 64)
        for (std::size_t s = 0; s < num_stretches; ++s) static_cast<void>(lines[s * stretch + at]);
    }
  });
}

}  // namespace gradquorum
