/// Copies values at the memory's speed.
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

/// Bytes that one thread handles at a time.
inline constexpr std::size_t piece_bytes = threshold(1 << 18);
/// The same within an apply: no thread waits so long for the last piece of another that it falls asleep.
inline constexpr std::size_t short_piece_bytes = piece_bytes / 4;
/// From this many bytes on, rows are asked for ahead of their use.
inline constexpr std::size_t fetch_bytes = threshold(1 << 19);
/// From this many bytes on, results are written around the caches.
inline constexpr std::size_t stream_bytes = threshold(1 << 22);
/// About what the caches keep of a log.
inline constexpr std::size_t cache_bytes = threshold(1 << 24);
/// From this many bytes on, work on a result is spread over threads.
inline constexpr std::size_t spread_bytes = threshold(1 << 20);
/// From this many bytes on, copying a gradient is spread over helpers that are awake and have nothing to do, ...
inline constexpr std::size_t spread_copy_bytes = threshold(1 << 19);
/// ... and from here on they are woken for it.
inline constexpr std::size_t wake_copy_bytes = threshold(1 << 21);

/// True if a copy would not stay in the caches until it is merged: it is large, or much is held beside it.
inline bool streaming_pays(std::size_t bytes) {
  return bytes >= stream_bytes || (bytes >= short_piece_bytes && MemoryPool::instance().stats().live_bytes >= cache_bytes);
}

/// Copies, and if asked looks for infinities and NaN; true if there is none. Calls `beside` once, if possible while
/// other threads copy, and throws what that throws. `streams` asks to write around the caches whatever the size.
template <class Beside>
bool copy_values(const Spec& spec, const unsigned char* from, unsigned char* to, std::size_t bytes, bool check,
                 Beside&& beside, bool streams = false) {
  const std::size_t pieces = std::max<std::size_t>(1, (bytes + short_piece_bytes - 1) / short_piece_bytes);
  const bool aligned = reinterpret_cast<std::uintptr_t>(to) % 64 == 0;  // Others' memory need not be.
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

/// The same with nothing beside.
inline bool copy_values(const Spec& spec, const unsigned char* from, unsigned char* to, std::size_t bytes, bool check) {
  return copy_values(spec, from, to, bytes, check, [] {});
}

/// Calls `work`. For as long as that takes, a spare thread brings values that are read next into the shared cache.
template <class Work>
void fetch_during(const Spec& spec, const unsigned char* values, std::size_t bytes, Work&& work) {
  if (bytes < wake_copy_bytes) return work();
  constexpr std::size_t most = std::size_t{1} << 23;  // More would push the first ones out again.
  constexpr std::size_t num_stretches = 8;            // Read side by side: one alone does not keep memory busy.
  alignas(64) std::atomic<bool> done{false};
  ThreadPool::run(ThreadPool::spare(spec.num_threads), 2, [&](std::size_t i) {
    if (i == 0) {
      work();
      done.store(true, std::memory_order_relaxed);
    } else {
      const volatile unsigned char* const lines = values;  // Reading them is faster than asking for them.
      const std::size_t stretch = std::min(bytes, most) / num_stretches;
      for (std::size_t at = 0; at < stretch && !done.load(std::memory_order_relaxed); at += 64)
        for (std::size_t s = 0; s < num_stretches; ++s) static_cast<void>(lines[s * stretch + at]);
    }
  });
}

}  // namespace gradquorum
