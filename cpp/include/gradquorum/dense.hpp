/// Summation of the dense gradients of one parameter.
///
/// A *block* holds one gradient, or the sum of several. A worker's gradient for a whole model may have no value for
/// this parameter, which gives an empty block. Blocks are summed in the order in which they are listed. To save memory,
/// the first blocks of a list can be replaced by their sum. A gradient's *weight* is its factor in a weighted mean.
///
/// Gradients have the *storage type* S. Sums are computed in the *accumulate type* A, which may be wider.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <stdexcept>
#include <utility>

#include "gradquorum/copy.hpp"
#include "gradquorum/dispatch.hpp"
#include "gradquorum/pool.hpp"
#include "gradquorum/reduce.hpp"
#include "gradquorum/threads.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

/// One dense gradient, or the running sum of several. A block is immutable.
struct DenseBlock {
  std::size_t num_elements = 0;          ///< Number of elements.
  DType dtype = DType::f32;              ///< The accumulate type for a sum, else the storage type.
  bool compacted = false;                ///< Whether this is a sum of gradients. Any weights are already applied.
  bool finite = true;                    ///< False if check_finite was set and found an infinity or NaN.
  double weight = 1.0;                   ///< The gradient's weight, or the total weight of the summed gradients.
  std::int64_t count = 0;                ///< Number of gradients that had a value for this parameter.
  Buffer owned;                          ///< The values, unless they are borrowed from the caller.
  const unsigned char* values = nullptr; ///< The owned or borrowed values: `num_elements` items of `dtype`.
  std::shared_ptr<const void> keep_alive;    ///< Keeps borrowed values alive. It is null for owned values.

  /// Returns whether no gradient in the block had a value for this parameter.
  bool empty() const { return count == 0; }

  /// Returns whether the values are borrowed from the caller.
  bool is_zero_copy() const { return keep_alive != nullptr; }

  /// Returns the number of bytes that the block keeps alive, including borrowed values.
  std::size_t num_bytes() const { return num_elements * item_bytes(dtype); }
};

/// Builds a block from a dense gradient. The values are borrowed if `keep_alive` is set, and copied otherwise.
inline DenseBlock make_dense(const Spec& spec, const unsigned char* values, std::size_t num_elements, double weight,
                             bool check_finite, std::shared_ptr<const void> keep_alive) {
  DenseBlock block;
  const std::size_t bytes = checked_mul(num_elements, item_bytes(spec.storage));
  block.num_elements = num_elements;
  block.dtype = spec.storage;
  block.weight = weight;
  block.count = 1;
  if (keep_alive != nullptr) {
    block.keep_alive = std::move(keep_alive);
    block.values = values;
    block.finite = !check_finite || all_finite(spec.storage, values, num_elements);
    return block;
  }
  block.owned = Buffer(bytes);
  block.values = block.owned.bytes();
  if (bytes != 0) block.finite = copy_values(spec, values, block.owned.bytes(), bytes, check_finite);
  return block;
}

/// The number of elements that are summed at a time, chosen so that the sums stay in the L1 cache.
inline constexpr std::size_t dense_run = 2048;

/// Adds values to `sums`, or overwrites `sums` if `first` is set. With `weighted`, the values are scaled by `weight`.
template <class S, class A>
void add_values(const unsigned char* from, std::size_t size, bool weighted, double weight, bool first, A* sums) {
  if constexpr (std::is_floating_point_v<A>) {
    if (weighted) return GRADQUORUM_DISPATCH(add_run<S, A, true>(from, size, static_cast<A>(weight), first, sums));
  }
  GRADQUORUM_DISPATCH(add_run<S, A, false>(from, size, A{}, first, sums));
}

/// Sums the elements [begin, begin + size) of the blocks into `sums`, in the order of `blocks`.
template <class S, class A>
void add_dense(const DenseBlock* const* blocks, std::size_t num_blocks, bool weighted, DType storage, std::size_t begin,
               std::size_t size, A* sums) {
  bool first = true;
  for (std::size_t b = 0; b < num_blocks; ++b) {
    const DenseBlock& block = *blocks[b];
    if (block.empty()) continue;
    const unsigned char* const from = block.values + begin * item_bytes(block.dtype);
    const bool weigh = weighted && !block.compacted;
    if (block.dtype == storage) add_values<S, A>(from, size, weigh, block.weight, first, sums);
    else add_values<A, A>(from, size, weigh, block.weight, first, sums);
    first = false;
  }
}

/// Returns the sum of the blocks divided by `divisor`, in the type `result`. At least one block must be non-empty.
inline Buffer sum_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks,
                        std::size_t num_elements, DType result, double divisor) {
  for (std::size_t b = 0; b < num_blocks; ++b) {
    if (blocks[b]->empty()) continue;
    if (blocks[b]->num_elements != num_elements) throw std::invalid_argument("blocks of different sizes");
    if (blocks[b]->dtype != spec.storage && blocks[b]->dtype != spec.accumulate)
      throw std::invalid_argument("a block of another type");
  }
  const bool weighted = spec.reduction == Reduction::mean_by_weight;
  const std::size_t item = item_bytes(result);
  Buffer out(checked_mul(num_elements, item));
  const std::size_t run = threshold(dense_run * 8);  // Elements per task. Fuzzing builds scale it down.
  const bool spread = out.size() >= spread_bytes / 4;
  ThreadPool::run(spread ? spec.num_threads : 1, (num_elements + run - 1) / run, [&](std::size_t i) {
    with_types(spec.storage, spec.accumulate, [&](auto types) {
      using S = typename decltype(types)::S;
      using A = typename decltype(types)::A;
      alignas(64) A sums[dense_run];
      const std::size_t stop = std::min(num_elements, (i + 1) * run);
      for (std::size_t begin = i * run; begin < stop; begin += dense_run) {
        const std::size_t size = std::min(dense_run, stop - begin);
        add_dense<S, A>(blocks, num_blocks, weighted, spec.storage, begin, size, sums);
        unsigned char* const to = out.bytes() + begin * item;
        if (result == spec.accumulate) GRADQUORUM_DISPATCH(finish_run<A, A>(sums, size, static_cast<A>(divisor), to));
        else GRADQUORUM_DISPATCH(finish_run<A, S>(sums, size, static_cast<A>(divisor), to));
      }
    });
  });
  return out;
}

/// Returns the number of gradients in the blocks that had a value for this parameter.
inline std::int64_t dense_count(const DenseBlock* const* blocks, std::size_t num_blocks) {
  std::int64_t count = 0;
  for (std::size_t b = 0; b < num_blocks; ++b) count += blocks[b]->count;
  return count;
}

/// Returns the mean or sum of the blocks, as `spec.reduction` specifies. Returns zeros if all blocks are empty.
inline Buffer merge_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks,
                          std::size_t num_elements, std::int64_t num_gradients) {
  const FloatModes modes;
  const std::int64_t carried = dense_count(blocks, num_blocks);
  if (carried == 0) {
    Buffer zeros(checked_mul(num_elements, item_bytes(spec.storage)));
    if (zeros.size() != 0) std::memset(zeros.bytes(), 0, zeros.size());
    return zeros;
  }
  const Denominator by = denominator_of(spec.reduction, num_gradients, total_weight(blocks, num_blocks));
  const double divisor = by.by_touched ? static_cast<double>(carried) : by.number;
  return sum_dense(spec, blocks, num_blocks, num_elements, spec.storage, divisor);
}

/// Sums the blocks, without dividing, into one block that can replace them.
inline DenseBlock compact_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks) {
  const FloatModes modes;
  DenseBlock out;
  out.dtype = spec.accumulate;
  out.compacted = true;
  out.weight = total_weight(blocks, num_blocks);
  out.count = dense_count(blocks, num_blocks);
  for (std::size_t b = 0; b < num_blocks; ++b)
    if (!blocks[b]->empty()) out.num_elements = blocks[b]->num_elements;
  if (out.empty()) return out;
  out.owned = sum_dense(spec, blocks, num_blocks, out.num_elements, spec.accumulate, 1.0);
  out.values = out.owned.bytes();
  return out;
}

}  // namespace gradquorum
