/// Partitions the rows of several gradients into *ranges* of ids. Threads can then sort and sum each range separately.
///
/// A *block* holds one gradient's sorted ids and rows. A *compacted* block holds the sum of several gradients, and
/// records how many of them touched each row. A *span* is the rows of one block within one range.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <new>
#include <stdexcept>

#include "gradquorum/block.hpp"
#include "gradquorum/pool.hpp"
#include "gradquorum/sketch.hpp"
#include "gradquorum/sort.hpp"
#include "gradquorum/system.hpp"
#include "gradquorum/threads.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

/// The target number of rows per range, chosen so that sorting a range fits in the L2 cache.
/// `threshold(n)` is n, except in fuzzing builds, which scale it down.
inline constexpr std::size_t range_rows = threshold(8192);

/// The minimum average number of rows per span. Finding where a span begins costs as much as sorting several rows.
inline constexpr std::size_t span_rows = threshold(16);

/// The number of ids that are sampled per range to choose the range boundaries.
inline constexpr std::size_t samples_per_range = threshold(8);
static_assert(samples_per_range <= range_rows, "a sample has no row twice");

/// A list of blocks, partitioned into ranges of ids. Empty blocks are left out.
class Partition {
 public:
  /// Partitions blocks, which will be summed in this order. `spec` gives the dtypes of gradients and of sums.
  /// Throws std::invalid_argument if a block has neither dtype, or if its rows do not have `width` elements.
  Partition(const Spec& spec, const Block* const* blocks, std::size_t num_blocks, std::size_t width) {
    spans_ = Buffer(checked_mul(num_blocks, sizeof(Span)));
    for (std::size_t b = 0; b < num_blocks; ++b) {
      const Block& block = *blocks[b];
      if (block.num_rows == 0) continue;
      if (block.width != width) throw std::invalid_argument("blocks with rows of different widths");
      if (block.dtype != spec.storage && block.dtype != spec.accumulate)
        throw std::invalid_argument("a block of another type");
      Span span;
      span.ids = block.ids.as<std::int64_t>();
      span.count = block.num_rows;
      span.row = reinterpret_cast<RowAddress>(block.values);
      // The address's lowest bit marks rows that have the type of the sums rather than the type of the gradients.
      if (block.dtype == spec.accumulate && spec.storage != spec.accumulate) span.row |= accumulated_tag;
      span.stride = width * item_bytes(block.dtype);
      span.counts32 = block.counts32.as<std::uint32_t>();
      span.counts64 = block.counts64.as<std::int64_t>();
      span.number = static_cast<std::uint32_t>(num_spans_);
      span.weight = block.compacted ? 1.0 : block.weight;
      counted_ = counted_ || block.compacted;
      num_rows_ = checked_add(num_rows_, block.num_rows);
      new (spans() + num_spans_++) Span(span);
    }
    if (num_spans_ != 0) cut(spec.num_threads);
  }

  std::size_t num_rows() const { return num_rows_; }      ///< Total number of rows.
  std::size_t num_spans() const { return num_spans_; }    ///< Number of non-empty blocks.
  std::size_t num_ranges() const { return num_ranges_; }  ///< Number of ranges.
  bool counted() const { return counted_; }               ///< Whether any block is compacted.
  const Span& span(std::size_t b) const { return spans()[b]; }  ///< All rows of block `b`, as one span.

  /// Returns the total number of rows in earlier ranges.
  std::size_t rows_before(std::size_t range) const {
    if (num_ranges_ <= 1) return range == 0 ? 0 : num_rows_;
    return before_.as<std::size_t>()[range];
  }

  /// Returns the span of each block within a range. `memory` must have room for num_spans() spans.
  SpanList range(std::size_t range, Span* memory) const {
    SpanList list;
    list.spans = memory;
    for (std::size_t b = 0; b < num_spans_; ++b) {
      const Span span = part(range, b);
      if (span.count == 0) continue;
      const std::int64_t low = span.ids[0];
      const std::int64_t high = span.ids[span.count - 1];
      list.low = list.size == 0 ? low : std::min(list.low, low);
      list.high = list.size == 0 ? high : std::max(list.high, high);
      list.num_rows += span.count;
      new (memory + list.size++) Span(span);
    }
    return list;
  }

  /// Gives the pages of a range's values back to the OS. Call this once the values have been summed.
  ///
  /// If no block is compacted, this applies to all blocks. Otherwise it applies only to the compacted blocks. Their
  /// memory is the cheapest to fault in again, because they tend to be large enough for huge pages.
  void discard(std::size_t range) const noexcept {
    for (std::size_t b = 0; b < num_spans_; ++b) {
      const Span span = part(range, b);
      if (counted_ && span.counts32 == nullptr && span.counts64 == nullptr) continue;
      os::discard(reinterpret_cast<const unsigned char*>(span.row & ~accumulated_tag), span.count * span.stride);
    }
  }

 private:
  /// Returns the spans of all non-empty blocks.
  Span* spans() const { return spans_.as<Span>(); }
  /// Returns the offset of a range in each block.
  std::size_t* begins(std::size_t range) const { return begins_.as<std::size_t>() + range * num_spans_; }

  /// Returns the span of block `b` within a range.
  Span part(std::size_t range, std::size_t b) const {
    Span span = spans()[b];
    if (num_ranges_ == 1) return span;
    const std::size_t begin = begins(range)[b];
    const std::size_t end = range + 1 < num_ranges_ ? begins(range + 1)[b] : span.count;
    span.ids += begin;
    span.row += begin * span.stride;
    if (span.counts32 != nullptr) span.counts32 += begin;
    if (span.counts64 != nullptr) span.counts64 += begin;
    span.count = end - begin;
    return span;
  }

  /// Returns a sorted sample of `size` ids, as int64. `size` must not exceed the number of rows. The rows are split
  /// into `size` equal stretches, and one id is drawn from a pseudo-random position in each. With a fixed position,
  /// blocks of equal size would all be sampled at the same offsets, and the sampled ids would cluster.
  Buffer sorted_sample(std::size_t size) const {
    Buffer sample(size * sizeof(std::int64_t));
    std::int64_t* const ids = sample.as<std::int64_t>();
    const std::size_t stretch = num_rows_ / size;
    const Span* span = spans();
    std::size_t before = 0;  // The number of rows before `span`.
    for (std::size_t i = 0; i < size; ++i) {
      const std::size_t row = i * stretch + hash_id(static_cast<std::int64_t>(i), 0) % stretch;
      for (; row >= before + span->count; ++span) before += span->count;
      ids[i] = span->ids[row - before];
    }
    std::sort(ids, ids + size);
    return sample;
  }

  /// Chooses the range boundaries from a sample, and locates them in every block.
  void cut(std::size_t num_threads) {
    num_ranges_ = std::min({num_rows_ / range_rows, num_rows_ / num_spans_ / span_rows, std::size_t{1} << 14});
    if (num_ranges_ <= 1) {
      num_ranges_ = 1;
      return;
    }
    const Buffer sample = sorted_sample(num_ranges_ * samples_per_range);
    begins_ = Buffer(checked_mul(checked_mul(num_ranges_, num_spans_), sizeof(std::size_t)));
    before_ = Buffer((num_ranges_ + 1) * sizeof(std::size_t));
    std::size_t* const before = before_.as<std::size_t>();
    ThreadPool::run(num_ranges_ * num_spans_ >= threshold(4096) ? num_threads : 1, num_ranges_, [&](std::size_t r) {
      std::size_t sum = 0;
      for (std::size_t b = 0; b < num_spans_; ++b) {
        const Span& span = spans()[b];
        const std::int64_t border = sample.as<std::int64_t>()[r * samples_per_range];
        const std::int64_t* const at = std::lower_bound(span.ids, span.ids + span.count, border);
        begins(r)[b] = r == 0 ? 0 : static_cast<std::size_t>(at - span.ids);
        sum += begins(r)[b];
      }
      before[r] = sum;
    });
    before[num_ranges_] = num_rows_;
  }

  Buffer spans_;                 ///< Span [num_spans_].
  Buffer begins_;                ///< size_t [num_ranges_, num_spans_]: where each range begins in each block.
  Buffer before_;                ///< size_t [num_ranges_ + 1]: rows before each range.
  std::size_t num_spans_ = 0;    ///< Number of non-empty blocks.
  std::size_t num_rows_ = 0;     ///< Total number of rows.
  std::size_t num_ranges_ = 0;   ///< Number of ranges, or 0 if there are no rows.
  bool counted_ = false;         ///< Whether any block is compacted.
};

}  // namespace gradquorum
