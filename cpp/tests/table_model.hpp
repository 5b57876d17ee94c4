/// A scalar reference implementation of the sparse optimizer updates, and a check of the kernels against it.
#pragma once

#include <cmath>
#include <cstring>
#include <map>
#include <vector>

#include "check.hpp"
#include "shared/table.hpp"

namespace gq = gradquorum;

/// A table with its optimizer state.
template <class T>
struct Arrays {
  std::size_t num_rows = 0;
  std::size_t width = 0;
  std::vector<T> rows, a, b;
};

/// Updates one row with the sum of its gradients.
template <class T>
void model_step(const gq::Update& update, Arrays<T>& arrays, std::size_t row, const std::vector<T>& g) {
  const T lr = static_cast<T>(update.lr), eps = static_cast<T>(update.eps);
  if (update.rule == gq::Rule::rowwise_adagrad && arrays.width != 0) {
    T sums[8] = {};
    for (std::size_t j = 0; j < g.size(); ++j) sums[j % 8] += g[j] * g[j];
    for (std::size_t half = 4; half != 0; half /= 2)
      for (std::size_t k = 0; k < half; ++k) sums[k] += sums[k + half];
    arrays.a[row] += sums[0] / static_cast<T>(arrays.width);
  }
  for (std::size_t j = 0; j < g.size(); ++j) {
    const std::size_t at = row * arrays.width + j;
    T change = lr * g[j];
    if (update.rule == gq::Rule::adagrad) {
      arrays.a[at] += g[j] * g[j];
      change = lr * (g[j] / (std::sqrt(arrays.a[at]) + eps));
    } else if (update.rule == gq::Rule::rowwise_adagrad) {
      change = lr / (std::sqrt(arrays.a[row]) + eps) * g[j];
    } else if (update.rule == gq::Rule::adam) {
      arrays.a[at] += (g[j] - arrays.a[at]) * static_cast<T>(update.rate1);
      arrays.b[at] += (g[j] * g[j] - arrays.b[at]) * static_cast<T>(update.rate2);
      change = lr * (arrays.a[at] / (std::sqrt(arrays.b[at]) + eps));
    } else if (update.rule == gq::Rule::momentum) {
      const T penalty = static_cast<T>(update.rate2);
      const T gradient = penalty == 0 ? g[j] : g[j] + penalty * arrays.rows[at];
      arrays.a[at] = arrays.a[at] * static_cast<T>(update.rate1) + gradient;
      change = lr * arrays.a[at];
    }
    arrays.rows[at] = arrays.rows[at] * static_cast<T>(update.keep) - change;
  }
}

/// Returns whether two vectors are bitwise identical, with all NaNs treated as equal.
template <class T>
bool same_numbers(const std::vector<T>& x, const std::vector<T>& y) {
  for (std::size_t i = 0; i < x.size(); ++i)
    if (std::memcmp(&x[i], &y[i], sizeof(T)) != 0 && !(std::isnan(x[i]) && std::isnan(y[i]))) return false;
  return true;
}

/// Checks an update and a lookup on a table filled from `draw`. Null `ids` means a dense gradient. Ids may be invalid.
template <class T, class Draw>
void check_table(const gq::Update& update, std::size_t num_rows, std::size_t width, const std::vector<std::int64_t>* ids,
                 std::size_t num_threads, Draw&& draw) {
  const auto drawn = [&draw](std::size_t count) {
    std::vector<T> numbers(count);
    for (T& number : numbers) number = static_cast<T>(draw());
    return numbers;
  };
  Arrays<T> got{num_rows, width, drawn(num_rows * width), drawn(num_rows * gq::state_width(update.rule, 0, width)),
                drawn(num_rows * gq::state_width(update.rule, 1, width))};
  Arrays<T> expected = got;
  const std::size_t count = ids != nullptr ? ids->size() : num_rows;
  const std::vector<T> values = drawn(count * width);
  std::map<std::size_t, std::vector<T>> sums;
  bool inside = true;
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t row = ids != nullptr ? static_cast<std::size_t>((*ids)[i]) : i;
    inside = inside && row < num_rows;
    const T* const g = values.data() + i * width;
    const auto [place, fresh] = sums.emplace(row, std::vector<T>(g, g + width));
    for (std::size_t j = 0; j < width && !fresh; ++j) place->second[j] += g[j];
  }
  for (const auto& [row, g] : sums)
    if (inside) model_step(update, expected, row, g);

  const gq::DType type = sizeof(T) == 4 ? gq::DType::f32 : gq::DType::f64;
  const gq::Table table{type, num_rows, width, got.rows.data(), {got.a.data(), got.b.data()}};
  const auto accepts = [](auto&& call) {
    try {
      call();
    } catch (const std::out_of_range&) {
      return false;
    }
    return true;
  };
  const std::int64_t* const first = ids != nullptr ? ids->data() : nullptr;
  CHECK(accepts([&] { once::update_table(update, table, first, values.data(), count, num_threads); }) == inside);
  CHECK(same_numbers(got.rows, expected.rows) && same_numbers(got.a, expected.a) && same_numbers(got.b, expected.b));
  if (ids == nullptr) return;
  gq::Buffer rows;
  const std::size_t bytes = width * sizeof(T);
  CHECK(accepts([&] { rows = gq::gather_table(table.rows, num_rows, bytes, first, count, num_threads); }) == inside);
  for (std::size_t i = 0; i < count && inside && bytes != 0; ++i)
    CHECK(std::memcmp(rows.bytes() + i * bytes, &got.rows[static_cast<std::size_t>(first[i]) * width], bytes) == 0);
}
