// The inner loops of dense Adam. Only dispatch.hpp includes this file, once per instruction set (see kernels.hpp). Each
// element is computed independently, so the vector width does not affect the results.
//
// Dense Adam, like `torch.optim.Adam`, also changes the rows that have no gradient. We defer those steps until the row
// is needed. The *backlog* records which steps each row still needs. A *plan* holds the coefficients that
// apply a row's deferred steps at once.
//
// `w` is the weight, `g` is the gradient, and `m` and `v` are Adam's moments: the mean and the mean square. `keep` is
// the factor by which decoupled weight decay scales a row. `penalty` is the coefficient of L2 regularization.

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// Returns the magnitude below which a moment is flushed to zero. Subnormal moments are slow, and are negligible next
/// to a typical eps. They can matter if eps is tiny, so nothing is flushed in that case.
template <class T>
GRADQUORUM_FN T smallest_moment(double eps) {
  return eps > flushing_eps ? std::numeric_limits<T>::min() : T{0};
}

template <class T>
GRADQUORUM_FN T flushed(T number, T smallest) {
  return std::abs(number) < smallest ? T{0} : number;
}

/// Applies one Adam step to `count` elements. Without `HasGradient`, the gradient is zero and `g` is not read.
template <class T, bool HasGradient, bool HasPenalty>
GRADQUORUM_FN void step_elements(const AdamStep& step, const T* __restrict g, std::size_t count, T* __restrict w,
                                 T* __restrict m, T* __restrict v) {
  const T lr = static_cast<T>(step.lr), eps = static_cast<T>(step.eps), keep = static_cast<T>(step.keep);
  const T beta2 = static_cast<T>(step.beta2), rate2 = static_cast<T>(1 - step.beta2);
  const T penalty = static_cast<T>(step.penalty), smallest = smallest_moment<T>(step.eps);
  // A mean stops decaying once its change is subnormal. For a beta1 up to 0.999, this flushes it before that.
  const T smallest_mean = 1024 * smallest;
  // The new mean interpolates between the old mean and the gradient. Start from the nearer endpoint, as `torch.lerp`
  // does, so that a beta1 of 0 gives exactly the gradient.
  const bool from_mean = step.beta1 > 0.5;
  const T rate1 = static_cast<T>(from_mean ? 1 - step.beta1 : -step.beta1);
  for (std::size_t j = 0; j < count; ++j) {
    T gradient = HasGradient ? g[j] : T{0};
    if (HasPenalty) gradient += penalty * w[j];
    const T old = m[j];
    const T mean = (from_mean ? old : gradient) + (gradient - old) * rate1;
    const T square = v[j] * beta2 + rate2 * gradient * gradient;
    w[j] = w[j] * keep - lr * mean / (std::sqrt(square) + eps);
    m[j] = flushed(mean, smallest_mean);
    v[j] = flushed(square, smallest);
  }
}

/// Updates the rows [begin, end) with the gradient `g`, or with a zero gradient if `g` is null.
template <class T>
GRADQUORUM_TARGET void step_adam_rows(const AdamStep& step, const Table& table, std::size_t begin, std::size_t end, const T* g) {
  const std::size_t at = begin * table.width, count = (end - begin) * table.width;
  T* const w = static_cast<T*>(table.rows) + at;
  T* const m = static_cast<T*>(table.state[0]) + at;
  T* const v = static_cast<T*>(table.state[1]) + at;
  if (g != nullptr && step.penalty != 0) step_elements<T, true, true>(step, g, count, w, m, v);
  else if (g != nullptr) step_elements<T, true, false>(step, g, count, w, m, v);
  else if (step.penalty != 0) step_elements<T, false, true>(step, g, count, w, m, v);
  else step_elements<T, false, false>(step, g, count, w, m, v);
}

/// Applies a plan's deferred steps to the row `w`. `m` and `v` are the row's moments from before those steps.
///
/// Each step subtracts a multiple of `m / (sqrt(v) + e)`, where `e` is eps rescaled for bias correction and for the
/// decay of `v`. `e` changes slowly, so it stays near a constant, `center`. A Taylor expansion around `e = center`
/// approximates the sum of the steps by a polynomial in `u = center / (sqrt(v) + center)` (see docs/internals.md).
template <class T>
GRADQUORUM_FN void move_row(const Plan<T>& plan, std::size_t width, T* __restrict w, const T* __restrict m,
                            const T* __restrict v) {
  constexpr int last = Plan<T>::num_terms - 1;
  const T keep = static_cast<T>(plan.keep), center = static_cast<T>(plan.center);
  T terms[last + 1];
  for (int k = 0; k <= last; ++k) terms[k] = static_cast<T>(plan.terms[k]);
  for (std::size_t j = 0; j < width; ++j) {
    const T inverse = 1 / (std::sqrt(v[j]) + center), u = center * inverse, u2 = u * u;
    T even = terms[last - 1], odd = terms[last];  // Two independent sums halve the latency for short rows.
    for (int k = last - 2; k > 0; k -= 2) {
      even = even * u2 + terms[k - 1];
      odd = odd * u2 + terms[k];
    }
    w[j] = w[j] * keep - m[j] * inverse * (even + odd * u);
  }
}

/// Applies a plan's deferred steps to one row's moments, which only decay.
template <class T>
GRADQUORUM_FN void decay_moments(const Plan<T>& plan, std::size_t width, T* __restrict m, T* __restrict v) {
  const T decay1 = static_cast<T>(plan.decay1), decay2 = static_cast<T>(plan.decay2);
  const T smallest = smallest_moment<T>(plan.center);
  for (std::size_t j = 0; j < width; ++j) {
    m[j] = flushed(m[j] * decay1 + (m[j] - m[j]), smallest);  // `m - m` turns infinity into NaN, as a step does.
    v[j] = flushed(v[j] * decay2, smallest);
  }
}

/// Prefetches everything needed to bring a row up to date. The row goes to the L2 cache, which allows more outstanding
/// loads than L1.
template <class T>
GRADQUORUM_FN void fetch_waiting_row(const Table& table, const Backlog& backlog, std::int64_t id) {
  const std::size_t at = static_cast<std::size_t>(id) * table.width;
  __builtin_prefetch(backlog.last + id);
  for (const void* array : {table.rows, table.state[0], table.state[1]})
    fetch_row<2>(static_cast<const T*>(array) + at, table.width * sizeof(T));
}

/// Writes the up-to-date rows of `ids` to `out`, without modifying the table.
template <class T>
GRADQUORUM_TARGET void read_waiting_rows(const Table table, const Backlog backlog, const std::int64_t* ids,
                                         std::size_t count, T* out) {
  const std::size_t width = table.width, ahead = rows_ahead(3 * width * sizeof(T));
  for (std::size_t i = 0; i < count; ++i) {
    if (i + ahead < count) fetch_waiting_row<T>(table, backlog, ids[i + ahead]);
    const std::size_t row = static_cast<std::size_t>(ids[i]), at = row * width;
    std::copy_n(static_cast<const T*>(table.rows) + at, width, out + i * width);
    if (const Plan<T>* const plan = backlog.plan_of<T>(row))
      move_row(*plan, width, out + i * width, static_cast<const T*>(table.state[0]) + at, static_cast<const T*>(table.state[1]) + at);
  }
}

/// Brings the rows that `task` selects up to date, and then applies `step` to them unless `step` is null.
///
/// `backlog.last[row]` counts the steps applied to the row since the backlog was last emptied. If `task.ids` is null,
/// this function resets the counts to 0, because the caller is updating all rows and will then empty the backlog.
template <class T>
GRADQUORUM_TARGET void flush_deferred_range(const UpdateTask task, const Backlog backlog, const AdamStep* step) {
  const std::size_t width = task.table.width, ahead = rows_ahead(3 * width * sizeof(T));
  const std::size_t last_step = task.ids == nullptr ? 0 : backlog.num_steps + (step != nullptr);
  for (std::size_t i = task.begin; i < task.end; ++i) {
    if (task.ids != nullptr && i + ahead < task.end) fetch_waiting_row<T>(task.table, backlog, task.ids[i + ahead]);
    const std::size_t row = task.ids == nullptr ? i : static_cast<std::size_t>(task.ids[i]);
    T* const w = static_cast<T*>(task.table.rows) + row * width;
    T* const m = static_cast<T*>(task.table.state[0]) + row * width;
    T* const v = static_cast<T*>(task.table.state[1]) + row * width;
    if (const Plan<T>* const plan = backlog.plan_of<T>(row)) {
      move_row(*plan, width, w, m, v);
      decay_moments(*plan, width, m, v);
    }
    if (step != nullptr) step_elements<T, true, false>(*step, static_cast<const T*>(task.values) + i * width, width, w, m, v);
    backlog.last[row] = static_cast<std::int32_t>(last_step);
  }
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
