/// A block is a coalesced gradient: its ids are sorted and unique. A block either owns its values, or *borrows* the
/// caller's array without a copy.
///
/// Each submitted gradient becomes a block, and is appended to a *log*, the list of blocks that `take_grad` will sum.
/// To save memory, *compaction* replaces the log's first blocks with one *compacted* block that holds their sum.
///
/// Gradients have the *storage type*, and sums have the *accumulate type*, which may be wider.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>

#include "gradquorum/copy.hpp"
#include "gradquorum/dispatch.hpp"
#include "gradquorum/dtype.hpp"
#include "gradquorum/pool.hpp"
#include "gradquorum/sketch.hpp"
#include "gradquorum/sort.hpp"
#include "gradquorum/threads.hpp"

namespace gradquorum {

/// One gradient, or the sum of several gradients after compaction. A block is immutable.
struct Block {
  std::size_t num_rows = 0;             ///< Number of ids.
  std::size_t width = 0;                ///< Elements per row.
  DType dtype = DType::f32;             ///< Type of the values: the storage type or the accumulate type.
  bool compacted = false;               ///< Whether the rows are compacted sums. If so, they are already weighted.
  bool finite = true;                   ///< False if check_finite was set and found an infinity or NaN.
  double weight = 1.0;                  ///< The weight in a weighted mean. A compacted block has the total weight.
  std::uint64_t num_gradients = 1;      ///< Number of gradients in the block.
  std::size_t core = 0;                 ///< The CPU core that compacted the block. A cache hint for compact_log().
  Buffer ids;                           ///< int64 [num_rows], ascending, unique.
  Buffer owned;                         ///< The values, unless they are borrowed.
  IdSketch sketch;                      ///< For estimating the number of distinct ids in a log. Empty in small blocks.
  Buffer counts32;                      ///< uint32 [num_rows]: gradients per row, if compacted.
  Buffer counts64;                      ///< int64 [num_rows]: replaces counts32 if a count could overflow uint32.
  const unsigned char* values = nullptr; ///< dtype [num_rows, width].
  std::shared_ptr<const void> keep_alive;   ///< Keeps borrowed values alive. It is null for owned values.

  /// Returns whether the values are borrowed from the caller.
  bool is_zero_copy() const { return keep_alive != nullptr; }

  /// Returns the number of bytes that the block keeps alive, including borrowed values.
  std::size_t num_bytes() const {
    return ids.size() + sketch.num_bytes() + counts32.size() + counts64.size() + num_rows * width * item_bytes(dtype);
  }
};

/// The input of make_block().
struct Gradient {
  const std::int64_t* ids = nullptr;      ///< [num_rows], in any order, and possibly repeated.
  const unsigned char* values = nullptr;  ///< Storage type [num_rows, width], aligned to the element.
  std::size_t num_rows = 0;               ///< Number of rows.
  std::size_t width = 0;                  ///< Elements per row.
  double weight = 1.0;                    ///< Must be exactly representable in the accumulate type.
  bool check_finite = false;              ///< Whether to look for infinities and NaN.
  std::shared_ptr<const void> keep_alive;     ///< The owner of `values`, or null to forbid borrowing them.
};

/// Sums the rows of each distinct id into `out`, in parallel. Returns false if `check` is set and a sum is infinite or
/// NaN.
inline bool sum_groups(const Spec& spec, const GroupedRows& grouped, std::size_t width, DType type, unsigned char* out,
                       bool check) {
  const std::size_t distinct = grouped.size();
  const std::size_t row_bytes = width * item_bytes(type);
  const std::size_t groups = std::max<std::size_t>(1, short_piece_bytes / (row_bytes + 1));
  const std::size_t total = grouped.order().ends[distinct - 1];
  std::atomic<bool> finite{true};
  const bool spread = distinct * row_bytes >= spread_bytes;
  ThreadPool::run(spread ? spec.num_threads : 1, (distinct + groups - 1) / groups, [&](std::size_t i) {
    const std::size_t begin = i * groups;
    RowsTask task = grouped.task(begin, std::min(groups, distinct - begin));
    task.width = width;
    task.stream = !check && row_bytes % 32 == 0 && total * row_bytes >= stream_bytes;
    task.out = out + begin * row_bytes;
    with_types(spec.storage, spec.accumulate, [&](auto types) {
      using T = decltype(types);
      sum_rows<typename T::S, typename T::A>(task, type == spec.accumulate);
    });
    if (check && !all_finite(type, task.out, task.num_groups * width)) finite.store(false, std::memory_order_relaxed);
  });
  return finite.load(std::memory_order_relaxed);
}

/// Fills in a block's ids and values from a gradient whose ids are unsorted or repeated.
inline void order_block(const Spec& spec, const Gradient& gradient, Buffer ids, Block& block) {
  const std::size_t stride = gradient.width * item_bytes(spec.storage);
  std::optional<GroupedRows> grouped;
  fetch_during(spec, gradient.values, gradient.num_rows * stride, [&] {
    grouped.emplace(ids.as<std::int64_t>(), gradient.num_rows, reinterpret_cast<RowAddress>(gradient.values), stride);
    block.num_rows = grouped->size();
    block.ids = Buffer(block.num_rows * sizeof(std::int64_t));
    std::memcpy(block.ids.bytes(), grouped->order().ids, block.ids.size());
    block.sketch = IdSketch::for_block(grouped->order().ids, block.num_rows);
  });
  const std::size_t distinct = block.num_rows;
  block.dtype = distinct == gradient.num_rows ? spec.storage : spec.accumulate;
  block.owned = Buffer(checked_mul(checked_mul(distinct, gradient.width), item_bytes(block.dtype)));
  block.values = block.owned.bytes();
  block.finite = sum_groups(spec, *grouped, gradient.width, block.dtype, block.owned.bytes(), gradient.check_finite);
}

/// Coalesces a gradient into a block. If memory runs out, throws std::bad_alloc without side effects.
/// The block borrows the values if `gradient.keep_alive` is set and the ids are already sorted and unique.
///
/// `before_values` lets the bindings release the GIL. It is called once, just before the values are read, and only if
/// they are read. Borrowed values are read only for `check_finite`.
template <class BeforeValues>
Block make_block(const Spec& spec, const Gradient& gradient, BeforeValues&& before_values) {
  const FloatModes modes;
  Block block;
  block.width = gradient.width;
  block.dtype = spec.storage;
  block.weight = gradient.weight;
  const std::size_t bytes = checked_mul(checked_mul(gradient.num_rows, gradient.width), item_bytes(spec.storage));
  Buffer ids(checked_mul(gradient.num_rows, sizeof(std::int64_t)));
  const bool ascending = GRADQUORUM_DISPATCH(copy_ids(gradient.ids, gradient.num_rows, ids.as<std::int64_t>()));
  if (!ascending || gradient.keep_alive == nullptr || gradient.check_finite) before_values();
  if (!ascending) {
    order_block(spec, gradient, std::move(ids), block);
    return block;
  }
  block.num_rows = gradient.num_rows;
  block.ids = std::move(ids);
  const auto sketch = [&block] { block.sketch = IdSketch::for_block(block.ids.as<std::int64_t>(), block.num_rows); };
  if (gradient.keep_alive != nullptr) {
    sketch();
    block.keep_alive = gradient.keep_alive;
    block.values = gradient.values;
    const std::size_t elements = bytes / item_bytes(spec.storage);
    block.finite = !gradient.check_finite || all_finite(spec.storage, gradient.values, elements);
    return block;
  }
  block.owned = Buffer(bytes);
  block.values = block.owned.bytes();
  block.finite = copy_values(spec, gradient.values, block.owned.bytes(), bytes, gradient.check_finite, sketch);
  return block;
}

/// Calls make_block without a callback.
inline Block make_block(const Spec& spec, const Gradient& gradient) {
  return make_block(spec, gradient, [] {});
}

}  // namespace gradquorum
