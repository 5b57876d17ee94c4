/// Operations on the sparse gradients that an accumulator has stored.
///
/// A *block* holds one gradient's sorted ids and rows. A *log* is a list of blocks in the order of summation.
/// *Merging* sums or averages the rows that have the same id, which gives the result of `take_grad`. *Compaction* saves
/// memory while gradients arrive, by replacing a prefix of the log with one block that holds the prefix's sum.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <utility>

#include "gradquorum/block.hpp"
#include "gradquorum/merge.hpp"
#include "gradquorum/reduce.hpp"
#include "gradquorum/sketch.hpp"
#include "gradquorum/system.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

/// Merges a log. Returns the ids, the rows in the gradients' dtype, and the number of gradients that touched each row.
/// With `consume`, the merge frees the blocks' values as it goes, so the caller must own the blocks exclusively.
/// `consume` is ignored if any block is a zero-copy view of a user's array.
inline Merged merge_log(const Spec& spec, const Block* const* blocks, std::size_t num_blocks, std::size_t width,
                        std::int64_t num_gradients, bool consume = false) {
  const FloatModes modes;
  MergeOptions options;
  options.width = width;
  options.consume =
      consume && std::none_of(blocks, blocks + num_blocks, [](const Block* b) { return b->is_zero_copy(); });
  options.result = spec.storage;
  options.weighted = spec.reduction == Reduction::mean_by_weight;
  options.denominator = denominator_of(spec.reduction, num_gradients, total_weight(blocks, num_blocks));
  return merge_blocks(spec, blocks, num_blocks, options);
}

/// The minimum output size for non-temporal stores when a compaction runs on a different CPU core than the previous
/// compaction. The output reuses memory that the previous core still caches, so normal stores would first have to fetch
/// each cache line from that core. `threshold` returns its argument, except in fuzzing builds.
inline constexpr std::size_t moving_stream_bytes = threshold(1 << 19);

/// Sums a prefix of a log into one block that can replace the prefix.
inline Block compact_log(const Spec& spec, const Block* const* blocks, std::size_t num_blocks) {
  const FloatModes modes;
  MergeOptions options;
  options.result = spec.accumulate;
  options.weighted = spec.reduction == Reduction::mean_by_weight;
  Block out;
  out.num_gradients = 0;
  for (std::size_t b = num_blocks; b-- > 0;) {
    out.num_gradients += blocks[b]->num_gradients;
    if (blocks[b]->num_rows != 0) options.width = blocks[b]->width;
  }
  out.core = os::current_core();
  const bool moves = num_blocks != 0 && blocks[0]->compacted && blocks[0]->core != out.core;
  if (moves) options.stream_from_bytes = moving_stream_bytes;
  Merged merged = merge_blocks(spec, blocks, num_blocks, options);
  if (out.num_gradients <= std::numeric_limits<std::uint32_t>::max()) {
    out.counts32 = Buffer(merged.num_rows * sizeof(std::uint32_t));
    for (std::size_t i = 0; i < merged.num_rows; ++i)
      out.counts32.as<std::uint32_t>()[i] = static_cast<std::uint32_t>(merged.counts.as<std::int64_t>()[i]);
  } else {
    out.counts64 = std::move(merged.counts);
  }
  out.num_rows = merged.num_rows;
  out.width = options.width;
  out.dtype = spec.accumulate;
  out.compacted = true;
  out.weight = total_weight(blocks, num_blocks);
  out.ids = std::move(merged.ids);
  out.owned = std::move(merged.values);
  out.values = out.owned.bytes();
  out.sketch = IdSketch::for_block(out.ids.as<std::int64_t>(), out.num_rows);
  return out;
}

/// Returns the number of distinct ids in a log. It is exact up to IdSet::capacity, and an estimate above that.
inline std::size_t distinct_rows(const Block* const* blocks, std::size_t num_blocks) {
  std::size_t least = 0;
  std::size_t most = 0;
  for (std::size_t b = 0; b < num_blocks; ++b) {
    least = std::max(least, blocks[b]->num_rows);
    most += blocks[b]->num_rows;
  }
  if (least <= IdSet::capacity) {
    IdSet few;
    const auto fits = [&few](const Block* block) { return few.add(block->ids.as<std::int64_t>(), block->num_rows); };
    if (std::all_of(blocks, blocks + num_blocks, fits)) return few.size();
  }
  IdSketch all = IdSketch::blank();
  for (std::size_t b = 0; b < num_blocks; ++b) {
    const Block& block = *blocks[b];
    if (block.sketch.num_bytes() != 0) all.add(block.sketch);
    else all.add(block.ids.as<std::int64_t>(), block.num_rows);
  }
  return static_cast<std::size_t>(std::clamp(all.estimate() + 0.5, static_cast<double>(least), static_cast<double>(most)));
}

/// Returns the size in bytes of a log's distinct ids and their rows.
inline std::size_t distinct_bytes(const Spec& spec, const Block* const* blocks, std::size_t num_blocks) {
  std::size_t width = 0;
  for (std::size_t b = num_blocks; b-- > 0;)
    if (blocks[b]->num_rows != 0) width = blocks[b]->width;
  const std::size_t row = checked_add(sizeof(std::int64_t), checked_mul(width, kept_bytes(spec)));
  return checked_mul(distinct_rows(blocks, num_blocks), row);
}

}  // namespace gradquorum
