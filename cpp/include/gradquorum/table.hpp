/// Tables of parameters: optimizer steps on their rows, and lookups. Ids are checked before any row is touched.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <stdexcept>

#include "gradquorum/block.hpp"

namespace gradquorum {

/// From this many bytes of a gradient or a lookup on, it is spread over threads. Rows all over a table take several
/// times as long as the same bytes in one piece.
inline constexpr std::size_t spread_table_bytes = threshold(1 << 18);

/// Calls task(begin, end) for pieces of so many rows, on several threads if that pays.
template <class Task>
void for_pieces_of_rows(std::size_t num_threads, std::size_t num_rows, std::size_t row_bytes, Task&& task) {
  const std::size_t weight = std::max<std::size_t>(row_bytes, 64);  // A short row costs a whole cache line.
  const std::size_t rows = std::max<std::size_t>(1, short_piece_bytes / weight);
  ThreadPool::run(num_rows >= spread_table_bytes / weight ? num_threads : 1, (num_rows + rows - 1) / rows,
                  [&](std::size_t i) { task(i * rows, std::min(num_rows, (i + 1) * rows)); });
}

/// Throws std::out_of_range unless the ids from `low` to `high` are rows of a table.
inline void check_in_table(std::int64_t low, std::int64_t high, std::size_t num_rows) {
  if (low < 0 || static_cast<std::uint64_t>(high) >= num_rows) throw std::out_of_range("an id is outside the table");
}

template <class T>
void update_piece(const Update& update, const UpdateTask& task) {
  switch (update.rule) {
    case Rule::sgd: return GRADQUORUM_DISPATCH(update_rows<T, Rule::sgd>(update, task));
    case Rule::adagrad: return GRADQUORUM_DISPATCH(update_rows<T, Rule::adagrad>(update, task));
    case Rule::rowwise_adagrad: return GRADQUORUM_DISPATCH(update_rows<T, Rule::rowwise_adagrad>(update, task));
    case Rule::adam: return GRADQUORUM_DISPATCH(update_rows<T, Rule::adam>(update, task));
  }
}

/// Steps the rows of a table that a gradient touches, and their state, in place.
///
/// `values` is [num_rows, table.width] of the table's type. `ids` may be in any order, and repeats are summed first;
/// null stands for all rows. Throws std::out_of_range or std::bad_alloc; then nothing has changed.
inline void update_table(const Update& update, const Table& table, const std::int64_t* ids, const void* values,
                         std::size_t num_rows, std::size_t num_threads) {
  UpdateTask task{table, nullptr, values, 0, 0};
  Block block;  // Its ids are a copy, and distinct: nobody changes them after the check, and no two threads share a row.
  if (ids != nullptr && num_rows != 0) {
    Gradient gradient;
    gradient.ids = ids;
    gradient.values = static_cast<const unsigned char*>(values);
    gradient.num_rows = num_rows;
    gradient.width = table.width;
    gradient.lender = std::shared_ptr<const void>(std::shared_ptr<const void>(), &table);  // The caller keeps them alive.
    block = make_block(Spec{table.type, table.type, Reduction::sum, num_threads}, gradient);
    num_rows = block.num_rows;
    task.ids = block.ids.as<std::int64_t>();
    task.values = block.values;
    check_in_table(task.ids[0], task.ids[num_rows - 1], table.num_rows);
  }
  if (table.width == 0) return;
  for_pieces_of_rows(num_threads, num_rows, table.width * item_bytes(table.type), [&](std::size_t begin, std::size_t end) {
    UpdateTask piece = task;
    piece.begin = begin;
    piece.end = end;
    table.type == DType::f32 ? update_piece<float>(update, piece) : update_piece<double>(update, piece);
  });
}

/// Returns the rows of `count` ids, in their order. Throws std::out_of_range or std::bad_alloc.
inline Buffer gather_table(const void* rows, std::size_t num_rows, std::size_t row_bytes, const std::int64_t* ids,
                           std::size_t count, std::size_t num_threads) {
  Buffer out(checked_mul(count, row_bytes));
  if (count == 0) return out;
  const Buffer copy(checked_mul(count, sizeof(std::int64_t)));  // Checked and used in place of what others may write.
  std::int64_t* const own = copy.as<std::int64_t>();
  std::int64_t low = 0;
  std::int64_t high = 0;
  GRADQUORUM_DISPATCH(copy_ids(ids, count, own));
  GRADQUORUM_DISPATCH(min_max_ids(own, count, low, high));
  check_in_table(low, high, num_rows);
  if (row_bytes == 0) return out;
  for_pieces_of_rows(num_threads, count, row_bytes, [&](std::size_t begin, std::size_t end) {
    GRADQUORUM_DISPATCH(gather_rows(static_cast<const unsigned char*>(rows), row_bytes, own + begin, end - begin,
                                    out.bytes() + begin * row_bytes));
  });
  return out;
}

}  // namespace gradquorum
