/// The kernels for embedding lookups: grouping equal ids, and summing rows into bags.
///
/// As in torch.nn.EmbeddingBag, a *bag* is a list of ids whose rows are summed. The backward pass of a lookup also uses
/// sum_bags: for each distinct id, one bag lists the gradient rows that belong to that id.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <stdexcept>

#include "gradquorum/table.hpp"

namespace gradquorum {

/// A list of `count` ids, sorted into groups of equal ids. All arrays are int64.
struct IdGroups {
  std::size_t size = 0;  ///< Number of distinct ids.
  Buffer distinct;       ///< [size], ascending.
  Buffer places;         ///< [count]: the index of each id in `distinct`.
  Buffer order;          ///< [count]: the permutation that stably sorts the ids.
  Buffer bounds;         ///< [size + 1]: order[bounds[k] : bounds[k + 1]] lists where distinct[k] occurs.
};

/// Groups arbitrary int64 ids. Throws std::bad_alloc or std::length_error.
inline IdGroups group_ids(const std::int64_t* ids, std::size_t count) {
  const OwnIds own(ids, count);  // Copy the ids, because another thread could modify them.
  // GroupedRows sorts the addresses of rows by id. There are no rows here, so pretend that they start at address 0
  // and are 1 byte apart. Each address is then an index into `ids`.
  const GroupedRows grouped(own.data(), count, 0, 1);
  const std::size_t bytes = count * sizeof(std::int64_t), size = grouped.size();
  IdGroups out{size, Buffer(size * sizeof(std::int64_t)), Buffer(bytes), Buffer(bytes), Buffer((size + 1) * sizeof(std::int64_t))};
  std::int64_t* const bounds = out.bounds.as<std::int64_t>();
  std::int64_t* const order = out.order.as<std::int64_t>();
  std::int64_t* const places = out.places.as<std::int64_t>();
  const Ordered sorted = grouped.order();
  std::copy_n(sorted.ids, size, out.distinct.as<std::int64_t>());
  bounds[0] = 0;
  std::copy_n(sorted.ends, size, bounds + 1);
  std::int64_t place = 0;
  // Use one flat loop. An inner loop over each group would cost a branch misprediction per group.
  for (std::size_t i = 0; i < count; ++i) {
    place += static_cast<std::int64_t>(i) == bounds[place + 1];
    order[i] = static_cast<std::int64_t>(sorted.rows[i]);
    places[sorted.rows[i]] = place;
  }
  return out;
}

/// Returns how many leading bags it takes to reach a total cost of `work`. A bag costs one plus its number of ids.
/// sum_bags uses this function to split the bags evenly among its threads.
inline std::size_t bag_after(const BagsTask& task, std::size_t work) {
  const std::int64_t* const bounds = task.bounds;
  const auto is_before = [&](const std::int64_t& bound) { return static_cast<std::size_t>(bound + (&bound - bounds)) < work; };
  return static_cast<std::size_t>(std::partition_point(bounds, bounds + task.num_bags, is_before) - bounds);
}

template <class T>
void sum_some_bags(const BagsTask& task, std::size_t begin, std::size_t end, T* out) {
  if (task.weights != nullptr) return GRADQUORUM_DISPATCH(sum_bags<T, true>(task, begin, end, out));
  return GRADQUORUM_DISPATCH(sum_bags<T, false>(task, begin, end, out));
}

/// Returns the sum of each bag, [num_bags, width]. Bag k has the ids task.ids[task.bounds[k] : task.bounds[k + 1]].
///
/// Throws std::out_of_range for an invalid id, std::invalid_argument for invalid task.bounds, or std::bad_alloc.
/// The bounds must ascend from 0 to the number of ids. All exceptions are thrown before any row is read.
inline Buffer sum_bags(BagsTask task, std::size_t num_threads) {
  const OwnIds ids(task.ids, task.num_ids), bounds(task.bounds, task.num_bags + 1);
  task.ids = ids.data();
  task.bounds = bounds.data();
  ids.check_in_table(task.num_rows);
  if (task.bounds[0] != 0 || task.bounds[task.num_bags] != static_cast<std::int64_t>(task.num_ids) ||
      !std::is_sorted(task.bounds, task.bounds + task.num_bags + 1))
    throw std::invalid_argument("bounds: expected ascending offsets from 0 to the number of ids");
  const std::size_t row_bytes = checked_mul(task.width, item_bytes(task.type));
  Buffer out(checked_mul(task.num_bags, row_bytes));
  if (out.size() == 0) return out;
  for_pieces_of_rows(num_threads, task.num_ids + task.num_bags, row_bytes, [&](std::size_t from, std::size_t to) {
    const std::size_t begin = bag_after(task, from), end = bag_after(task, to);
    if (task.type == DType::f32) sum_some_bags(task, begin, end, out.as<float>());
    else sum_some_bags(task, begin, end, out.as<double>());
  });
  return out;
}

}  // namespace gradquorum
