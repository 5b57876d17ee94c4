/// Optimizer updates and lookups on parameter tables. Ids are validated before any row is accessed.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <stdexcept>

#include "gradquorum/copy.hpp"
#include "gradquorum/sort.hpp"

namespace gradquorum {

/// An update or a lookup uses several threads if its rows total at least this many bytes. Threads pay off at such a
/// small size because scattered rows take several times as long to access as contiguous memory. threshold() returns
/// its argument, or a smaller value in builds for fuzzing.
inline constexpr std::size_t spread_table_bytes = threshold(1 << 18);

/// Splits `num_rows` rows into pieces, and calls task(begin, end) for each. Large inputs use several threads.
template <class Task>
void for_pieces_of_rows(std::size_t num_threads, std::size_t num_rows, std::size_t row_bytes, Task&& task) {
  const std::size_t weight = std::max<std::size_t>(row_bytes, 64);  // A short row costs a whole cache line.
  const std::size_t rows = std::max<std::size_t>(1, short_piece_bytes / weight);
  ThreadPool::run(num_rows >= spread_table_bytes / weight ? num_threads : 1, (num_rows + rows - 1) / rows,
                  [&](std::size_t i) { task(i * rows, std::min(num_rows, (i + 1) * rows)); });
}

/// Throws std::out_of_range unless all ids from `low` to `high` are inside the table.
inline void check_in_table(std::int64_t low, std::int64_t high, std::size_t num_rows) {
  if (low < 0 || static_cast<std::uint64_t>(high) >= num_rows) throw std::out_of_range("an id is outside the table");
}

/// A private copy of ids. Another thread could modify the caller's ids after they were validated, so we validate and
/// use only this copy.
class OwnIds {
 public:
  /// Throws std::bad_alloc.
  OwnIds(const std::int64_t* ids, std::size_t count)
      : memory_(checked_mul(count, sizeof(std::int64_t))),
        count_(count),
        ascend_(GRADQUORUM_DISPATCH(copy_ids(ids, count, memory_.as<std::int64_t>()))) {}

  const std::int64_t* data() const { return memory_.as<std::int64_t>(); }  ///< The copied ids.
  bool ascend() const { return ascend_; }                                  ///< Whether they are sorted and unique.

  /// Throws std::out_of_range unless all ids are inside the table.
  void check_in_table(std::size_t num_rows) const {
    if (count_ == 0) return;
    std::int64_t low = data()[0], high = data()[count_ - 1];
    if (!ascend_) GRADQUORUM_DISPATCH(min_max_ids(data(), count_, low, high));
    gradquorum::check_in_table(low, high, num_rows);
  }

 private:
  const Buffer memory_;      ///< int64 [count_].
  const std::size_t count_;  ///< Number of ids.
  const bool ascend_;        ///< See ascend().
};

/// Runs the optimizer's kernel on the rows of one task. GRADQUORUM_DISPATCH picks the best variant for this CPU.
template <class T>
void update_piece(const Update& update, const UpdateTask& task) {
  switch (update.rule) {
    case Rule::sgd: return GRADQUORUM_DISPATCH(update_rows<T, Rule::sgd>(update, task));
    case Rule::adagrad: return GRADQUORUM_DISPATCH(update_rows<T, Rule::adagrad>(update, task));
    case Rule::rowwise_adagrad: return GRADQUORUM_DISPATCH(update_rows<T, Rule::rowwise_adagrad>(update, task));
    case Rule::adam: return GRADQUORUM_DISPATCH(update_rows<T, Rule::adam>(update, task));
    case Rule::momentum: return GRADQUORUM_DISPATCH(update_rows<T, Rule::momentum>(update, task));
  }
}

/// Updates the first `count` elements of a table from a dense gradient, with a rule that treats each element alone. The
/// pieces ignore the table's shape, so a short vector wakes no threads, and a few long rows use all of them.
template <class T>
void update_elements(const Update& update, const Table& table, const void* values, std::size_t count,
                     std::size_t num_threads) {
  constexpr std::size_t piece = std::max<std::size_t>(1, short_piece_bytes / sizeof(T));
  const Table flat{table.type, table.size(), 1, table.rows, {table.state[0], table.state[1]}};
  ThreadPool::run(count * sizeof(T) >= spread_table_bytes ? num_threads : 1, (count + piece - 1) / piece, [&](std::size_t i) {
    update_piece<T>(update, UpdateTask{flat, nullptr, values, i * piece, std::min(count, (i + 1) * piece)});
  });
}

/// Updates a table from a gradient whose ids are unsorted or repeated. The rows are summed for a few distinct ids at a
/// time, and those sums are applied immediately, so that the sums stay in the L1 cache.
template <class T>
void update_unordered(const Update& update, const Table& table, const GroupedRows& grouped, std::size_t num_threads) {
  constexpr std::size_t few_bytes = threshold(1 << 14);
  const std::size_t row_bytes = table.width * sizeof(T), few = std::max<std::size_t>(1, few_bytes / row_bytes);
  // Holds the sums if one row is too long for the stack buffer below. Allocate now, so the update cannot fail midway.
  const Buffer long_rows(row_bytes > few_bytes ? grouped.size() * row_bytes : 0);
  for_pieces_of_rows(num_threads, grouped.size(), row_bytes, [&](std::size_t begin, std::size_t end) {
    alignas(64) T sums[few_bytes / sizeof(T)];
    for (; begin < end; begin += few) {
      RowsTask task = grouped.task(begin, std::min(few, end - begin));
      task.width = table.width;
      task.out = row_bytes > few_bytes ? long_rows.bytes() + begin * row_bytes : reinterpret_cast<unsigned char*>(sums);
      GRADQUORUM_DISPATCH(sum_rows<T, T, T, false>(task));
      update_piece<T>(update, UpdateTask{table, grouped.order().ids + begin, task.out, 0, task.num_groups});
    }
  });
}

/// Updates the rows that a gradient touches, and their optimizer state, in place.
///
/// `values` is [num_rows, table.width], in the table's type. `ids` may be in any order, and duplicates are summed
/// first. If `ids` is null, the gradient is dense. Throws std::out_of_range or std::bad_alloc, and then leaves the
/// table unchanged.
inline void update_table(const Update& update, const Table& table, const std::int64_t* ids, const void* values,
                         std::size_t num_rows, std::size_t num_threads) {
  const OwnIds own(ids, ids != nullptr ? num_rows : 0);
  own.check_in_table(table.num_rows);
  const std::size_t row_bytes = table.width * item_bytes(table.type);
  const bool floats = table.type == DType::f32;
  if (row_bytes == 0) return;
  if (ids == nullptr && update.rule != Rule::rowwise_adagrad)
    return (floats ? update_elements<float> : update_elements<double>)(update, table, values, num_rows * table.width, num_threads);
  if (!own.ascend()) {  // Group duplicates, so that no two threads write the same row.
    const GroupedRows grouped(own.data(), num_rows, reinterpret_cast<RowAddress>(values), row_bytes);
    return (floats ? update_unordered<float> : update_unordered<double>)(update, table, grouped, num_threads);
  }
  for_pieces_of_rows(num_threads, num_rows, row_bytes, [&](std::size_t begin, std::size_t end) {
    const UpdateTask task{table, own.data(), values, begin, end};
    floats ? update_piece<float>(update, task) : update_piece<double>(update, task);
  });
}

/// Returns the rows of `count` ids, in their order. Throws std::out_of_range or std::bad_alloc.
inline Buffer gather_table(const void* rows, std::size_t num_rows, std::size_t row_bytes, const std::int64_t* ids,
                           std::size_t count, std::size_t num_threads) {
  const OwnIds own(ids, count);
  own.check_in_table(num_rows);
  Buffer out(checked_mul(count, row_bytes));
  if (out.size() == 0) return out;
  for_pieces_of_rows(num_threads, count, row_bytes, [&](std::size_t begin, std::size_t end) {
    GRADQUORUM_DISPATCH(gather_rows(static_cast<const unsigned char*>(rows), row_bytes, own.data() + begin, end - begin,
                                    out.bytes() + begin * row_bytes));
  });
  return out;
}

}  // namespace gradquorum
