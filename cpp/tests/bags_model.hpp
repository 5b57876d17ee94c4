/// Reference implementations of grouping ids and of EmbeddingBag sums, and checks of the kernels against them.
#pragma once

#include <algorithm>
#include <numeric>
#include <vector>

#include "gradquorum/bags.hpp"
#include "table_model.hpp"

/// Checks group_ids for arbitrary ids.
inline void check_groups(const std::vector<std::int64_t>& ids) {
  std::vector<std::size_t> order(ids.size());
  std::iota(order.begin(), order.end(), 0);
  std::stable_sort(order.begin(), order.end(), [&](std::size_t a, std::size_t b) { return ids[a] < ids[b]; });
  const gq::IdGroups got = gq::group_ids(ids.data(), ids.size());
  std::size_t size = 0;
  for (std::size_t i = 0; i < ids.size(); ++i) {
    if (i == 0 || ids[order[i]] != ids[order[i - 1]]) {
      CHECK(got.distinct.as<std::int64_t>()[size] == ids[order[i]]);
      CHECK(got.bounds.as<std::size_t>()[size++] == i);
    }
    CHECK(got.order.as<std::size_t>()[i] == order[i] && got.places.as<std::size_t>()[order[i]] == size - 1);
  }
  CHECK(got.size == size && got.bounds.as<std::size_t>()[size] == ids.size());
}

/// Checks sum_bags on a table filled from `draw`. The ids and bounds may be invalid, but `bounds` must not be empty.
template <class T, class Draw>
void check_bags(std::size_t num_rows, std::size_t width, const std::vector<std::int64_t>& ids,
                const std::vector<std::int64_t>& bounds, bool weighted, std::size_t num_threads, Draw&& draw) {
  std::vector<T> rows(num_rows * width), weights(ids.size(), 1), expected((bounds.size() - 1) * width);
  for (T& number : rows) number = static_cast<T>(draw());
  for (T& weight : weights) weight = weighted ? static_cast<T>(draw()) : weight;
  const bool fit = bounds.front() == 0 && bounds.back() == static_cast<std::int64_t>(ids.size()) &&
                   std::is_sorted(bounds.begin(), bounds.end()) &&
                   std::all_of(ids.begin(), ids.end(), [&](std::int64_t id) { return static_cast<std::size_t>(id) < num_rows; });
  const gq::BagsTask task{sizeof(T) == 4 ? gq::DType::f32 : gq::DType::f64, rows.data(), num_rows, width, ids.data(),
                          weighted ? weights.data() : nullptr, ids.size(), bounds.data(), bounds.size() - 1};
  gq::Buffer got;
  try {
    got = once::sum_bags(task, num_threads);
  } catch (const std::logic_error&) {
    CHECK(!fit);
    return;
  }
  CHECK(fit && got.size() == expected.size() * sizeof(T));
  for (std::size_t bag = 0; bag < task.num_bags; ++bag)
    for (auto i = static_cast<std::size_t>(bounds[bag]); i < static_cast<std::size_t>(bounds[bag + 1]); ++i)
      for (std::size_t j = 0; j < width; ++j)
        expected[bag * width + j] += rows[static_cast<std::size_t>(ids[i]) * width + j] * weights[i];
  CHECK(same_numbers(expected, std::vector<T>(got.as<T>(), got.as<T>() + expected.size())));
}
