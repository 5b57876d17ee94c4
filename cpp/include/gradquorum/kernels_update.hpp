// The inner loops of the optimizers that update only the rows in a gradient. Only dispatch.hpp includes this file, once
// per instruction set (see kernels.hpp). The compiler vectorizes these plain loops. Each element is computed
// independently, with operations that IEEE 754 rounds correctly, so the vector width does not affect the results.

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// The hyperparameters of one optimizer step, converted to the table's type. `Update` describes them.
template <class T>
struct Factors {
  T lr, eps, keep, rate1, rate2;
};

/// Returns the sum of the squares of a row. It always uses eight partial sums and adds them in a fixed order,
/// so that the result is bitwise identical for every instruction set.
template <class T>
GRADQUORUM_FN T sum_of_squares(const T* __restrict g, std::size_t width) {
  T part[8] = {};
  std::size_t j = 0;
  for (; j + 8 <= width; j += 8)
    for (std::size_t k = 0; k < 8; ++k) part[k] += g[j + k] * g[j + k];
  for (std::size_t k = 0; j + k < width; ++k) part[k] += g[j + k] * g[j + k];
  return ((part[0] + part[4]) + (part[2] + part[6])) + ((part[1] + part[5]) + (part[3] + part[7]));
}

/// Updates the row `w` with its gradient `g`. `a` and `b` are the row's optimizer state, if any: Adagrad's sum of
/// squares, Adam's two moments, or the momentum buffer.
template <class T, Rule rule>
GRADQUORUM_FN void update_row(const Factors<T> f, const T* __restrict g, std::size_t width, T* __restrict w,
                              [[maybe_unused]] T* __restrict a, [[maybe_unused]] T* __restrict b) {
  if constexpr (rule == Rule::sgd) {
    for (std::size_t j = 0; j < width; ++j) w[j] = w[j] * f.keep - f.lr * g[j];
  } else if constexpr (rule == Rule::adagrad) {
    for (std::size_t j = 0; j < width; ++j) {
      a[j] += g[j] * g[j];
      w[j] = w[j] * f.keep - f.lr * (g[j] / (std::sqrt(a[j]) + f.eps));
    }
  } else if constexpr (rule == Rule::rowwise_adagrad) {
    *a += sum_of_squares(g, width) / static_cast<T>(width);
    const T lr = f.lr / (std::sqrt(*a) + f.eps);
    for (std::size_t j = 0; j < width; ++j) w[j] = w[j] * f.keep - lr * g[j];
  } else if constexpr (rule == Rule::momentum) {
    const bool has_penalty = f.rate2 != 0;  // A penalty of 0 would turn an infinite weight into NaN.
    for (std::size_t j = 0; j < width; ++j) {
      a[j] = a[j] * f.rate1 + (has_penalty ? g[j] + f.rate2 * w[j] : g[j]);
      w[j] = w[j] * f.keep - f.lr * a[j];
    }
  } else {
    for (std::size_t j = 0; j < width; ++j) {
      a[j] += (g[j] - a[j]) * f.rate1;
      b[j] += (g[j] * g[j] - b[j]) * f.rate2;
      w[j] = w[j] * f.keep - f.lr * (a[j] / (std::sqrt(b[j]) + f.eps));
    }
  }
}

/// Prefetches the start of a row. The hardware prefetcher loads the rest of a long row.
template <int Locality = 3>
GRADQUORUM_FN void fetch_row(const void* row, std::size_t bytes) {
  const std::uintptr_t first = reinterpret_cast<std::uintptr_t>(row);
  const std::uintptr_t end = first + std::min(bytes, burst_bytes);
  for (std::uintptr_t line = first / 64 * 64; line < end; line += 64) __builtin_prefetch(reinterpret_cast<void*>(line), 0, Locality);
}

/// Applies the gradient rows from `task.begin` up to `task.end`. If `task.ids` is null, row i updates table row i.
template <class T, Rule rule>
GRADQUORUM_TARGET void update_rows(const Update& update, const UpdateTask task) {
  const Factors<T> f{static_cast<T>(update.lr), static_cast<T>(update.eps), static_cast<T>(update.keep),
                     static_cast<T>(update.rate1), static_cast<T>(update.rate2)};
  const std::size_t width = task.table.width;
  const std::size_t a_width = state_width(rule, 0, width);
  const std::size_t b_width = state_width(rule, 1, width);
  T* const w = static_cast<T*>(task.table.rows);
  T* const a = static_cast<T*>(task.table.state[0]);
  T* const b = static_cast<T*>(task.table.state[1]);
  const T* const g = static_cast<const T*>(task.values);
  if (task.ids == nullptr && rule != Rule::rowwise_adagrad) {  // Update all rows as one long row, for speed.
    const std::size_t i = task.begin;
    return update_row<T, rule>(f, g + i * width, (task.end - i) * width, w + i * width, a + i * a_width, b + i * b_width);
  }
  const std::size_t ahead = rows_ahead((width + a_width + b_width) * sizeof(T));
  std::size_t fetched = task.begin;
  for (std::size_t i = task.begin; i < task.end; ++i) {
    for (; task.ids != nullptr && fetched < std::min(i + ahead, task.end); ++fetched) {
      const auto next = static_cast<std::size_t>(task.ids[fetched]);
      fetch_row(w + next * width, width * sizeof(T));
      if (a_width != 0) fetch_row(a + next * a_width, a_width * sizeof(T));
      if (b_width != 0) fetch_row(b + next * b_width, b_width * sizeof(T));
    }
    const std::size_t row = task.ids == nullptr ? i : static_cast<std::size_t>(task.ids[i]);
    update_row<T, rule>(f, g + i * width, width, w + row * width, a + row * a_width, b + row * b_width);
  }
}

/// Copies the table rows that `ids` selects to `out`. The ids must be valid.
GRADQUORUM_TARGET inline void gather_rows(const unsigned char* table, std::size_t row_bytes, const std::int64_t* ids,
                                          std::size_t count, unsigned char* out) {
  const std::size_t ahead = rows_ahead(row_bytes);
  for (std::size_t i = 0; i < count; ++i) {
    if (i + ahead < count) fetch_row(table + static_cast<std::size_t>(ids[i + ahead]) * row_bytes, row_bytes);
    std::memcpy(out + i * row_bytes, table + static_cast<std::size_t>(ids[i]) * row_bytes, row_bytes);
  }
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
