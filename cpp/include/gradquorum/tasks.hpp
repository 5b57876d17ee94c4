/// Plain structs that describe work for the kernels, and the selection of the instruction set.
///
/// The *storage type* is the dtype of the gradients. The *accumulate type* is the dtype of their sums, which may be
/// wider. *Dense Adam* is torch.optim.Adam, which also updates the rows that have no gradient.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>

#if defined(__x86_64__)
#include <cpuid.h>
#endif

#include "gradquorum/dtype.hpp"

namespace gradquorum {

/// The address of a row. Its lowest bit is set if the row has the accumulate type instead of the storage type. That bit
/// is free, because elements have at least two bytes, so every address is even.
using RowAddress = std::uintptr_t;
inline constexpr RowAddress accumulated_tag = 1;

/// The size of a *burst*, an aligned stretch of memory that is prefetched at once. Prefetching a whole burst is much
/// faster than prefetching its rows one by one.
inline constexpr std::size_t burst_bytes = 1024;

/// The prefetch mode.
enum class Fetch {
  nothing,  ///< No prefetching, because the rows are cached.
  rows,     ///< Prefetch each row.
  bursts,   ///< Prefetch each row. When a row reaches into a new burst, also prefetch that whole burst.
};

/// The divisor of the sums.
struct Denominator {
  bool by_touched = false;  ///< Whether to divide each row by the number of gradients that touched it.
  double number = 1.0;      ///< The divisor for all rows, unless by_touched is set.
};

/// Gradient rows to sum. The rows that have the same id form a *group*, and each group yields one result row.
/// A large sum is split into several tasks. Each gradient may have a *weight*, a factor that scales its rows.
struct RowsTask {
  const RowAddress* rows = nullptr;            ///< The rows, group by group, in the order of summation.
  std::size_t num_rows = 0;                    ///< Number of rows.
  const std::uint32_t* ends = nullptr;         ///< Group g ends at index `ends[g] - skipped` of `rows`.
  std::uint32_t skipped = 0;                   ///< Number of rows in earlier tasks. `ends` includes them.
  std::size_t num_groups = 0;                  ///< Number of groups.
  const std::uint32_t* weight_of = nullptr;    ///< For each row, an index into `weights`. Null if unweighted.
  const double* weights = nullptr;             ///< The gradients' weights, already rounded to the accumulate type.
  const std::int64_t* touched = nullptr;       ///< Gradients per group. If null, each row counts as one.
  Denominator denominator;                     ///< The divisor of the sums.
  std::size_t width = 0;                       ///< Elements per row.
  unsigned char* out = nullptr;                ///< The result rows, contiguous.
  Fetch fetch = Fetch::rows;                   ///< The prefetch mode.
  bool stream = false;                         ///< Use non-temporal stores. Row sizes must be multiples of 32 bytes.
};

/// The optimizers that update only the rows in a gradient. `row_updates.py` has their formulas.
enum class Rule : std::uint8_t { sgd, adagrad, rowwise_adagrad, adam, momentum };

/// Returns the number of state arrays that a rule has.
constexpr std::size_t num_states(Rule rule) { return rule == Rule::sgd ? 0 : rule == Rule::adam ? 2 : 1; }

/// Returns the elements per row of a rule's state array `number`, or 0 if the rule has no such array.
constexpr std::size_t state_width(Rule rule, std::size_t number, std::size_t width) {
  if (number >= num_states(rule)) return 0;
  return rule == Rule::rowwise_adagrad ? 1 : width;
}

/// The hyperparameters for one step of a rule.
struct Update {
  Rule rule = Rule::sgd;  ///< The formula.
  double lr = 0.0;        ///< Learning rate, including any bias correction.
  double eps = 0.0;       ///< Added to the square root in the denominator.
  double keep = 1.0;      ///< The factor by which weight decay scales a row.
  double rate1 = 0.0;     ///< Adam: 1 - beta1. Momentum: the momentum factor.
  double rate2 = 0.0;     ///< Adam: 1 - beta2. Momentum: the L2 penalty.
};

/// Parameters and their optimizer state. The arrays do not overlap.
struct Table {
  DType type = DType::f32;   ///< The type of all arrays: f32 or f64.
  std::size_t num_rows = 0;  ///< The number of rows in each array.
  std::size_t width = 0;     ///< Elements per row.
  void* rows = nullptr;      ///< [num_rows, width].
  void* state[2] = {};       ///< [num_rows, state_width()], as many as the rule has.

  std::size_t size() const { return num_rows * width; }  ///< Number of weights.
};

/// A slice of a gradient's rows, to be applied to a table.
struct UpdateTask {
  Table table;                        ///< The table to update.
  const std::int64_t* ids = nullptr;  ///< Distinct row ids. If null, gradient row i updates table row i.
  const void* values = nullptr;       ///< One row for each id.
  std::size_t begin = 0;              ///< The first row of the slice.
  std::size_t end = 0;                ///< One past the last row of the slice.
};

/// One step of dense Adam; `dense_adam.py` has the formula.
struct AdamStep {
  double lr = 0.0;       ///< Learning rate, with both bias corrections.
  double eps = 0.0;      ///< Added to the square root in the denominator. It includes the bias correction for beta2.
  double beta1 = 0.0;    ///< Decay rate of exp_avg.
  double beta2 = 0.0;    ///< Decay rate of exp_avg_sq.
  double keep = 1.0;     ///< The factor by which decoupled weight decay scales a row.
  double penalty = 0.0;  ///< The L2 penalty: the multiple of a row that is added to its gradient.
};

/// Dense Adam flushes subnormal numbers to zero if eps is above this. They are slow, and negligible next to such an eps.
inline constexpr double flushing_eps = 1e-13;

/// The coefficients that apply several deferred Adam steps to a row at once. A row's steps are deferred while the row
/// has no gradient. T is the row's element type. m and v are Adam's moments, exp_avg and exp_avg_sq.
///
/// With the bias correction and the decay of v folded into eps, each step has a slightly different eps. `center` is
/// close to all of these values. The steps' total update is subtracted from the row. A truncated series around `center`
/// approximates that update (docs/internals.md derives the series):
///
///     unit = m / (sqrt(v) + center)
///     u = center / (sqrt(v) + center)
///     update = unit * (terms[0] + terms[1] * u + terms[2] * u^2 + ...)
template <class T>
struct Plan {
  static constexpr int num_terms = sizeof(T) == 4 ? 8 : 16;               ///< Length of the series.
  static constexpr double tolerance = sizeof(T) == 4 ? 0x1p-24 : 1e-14;  ///< The largest allowed `error / size`.
  static constexpr double center_per_eps = 1.1;                          ///< `center` over the first step's eps.

  double keep;              ///< The factor by which weight decay scales the row.
  double decay1;            ///< The factor that scales m.
  double decay2;            ///< The factor that scales v.
  double center;            ///< The eps around which the series is expanded.
  double size;              ///< A lower bound on the update, as a multiple of `unit`.
  double error;             ///< An upper bound on the truncation error, as a multiple of `unit`.
  double terms[num_terms];  ///< The coefficients of the series.
};

/// The Adam steps that a table has taken since all of its rows were last up to date.
struct Backlog {
  std::int32_t* last = nullptr;  ///< For each row, the number of these steps that have been applied to it.
  void* plans = nullptr;         ///< An array of `capacity` Plans. Plan i is for the rows whose `last` is i.
  std::size_t capacity = 0;      ///< The maximum number of steps.
  std::size_t num_steps = 0;     ///< The current number of steps.

  /// Returns a row's plan, or null if the row is up to date. An invalid value in `last` also gives null.
  template <class T>
  const Plan<T>* plan_of(std::size_t row) const {
    const auto made = static_cast<std::size_t>(last[row]);
    return made < num_steps ? static_cast<const Plan<T>*>(plans) + made : nullptr;
  }
};

/// The factors with which one of Keras's optimizers applies a sparse gradient. keras.hpp has the terms.
template <class T>
struct KerasStep {
  T lr = 0;     ///< Learning rate.
  T eps = 0;    ///< Added under the square root.
  T gain1 = 1;  ///< The factor with which a gradient is added to the first moment.
  T gain2 = 1;  ///< The factor with which its square is added to the second moment, or to Adagrad's accumulator.
  T scale = 1;  ///< The scale of the second moment.
};

/// The size of a line, in bytes and in elements. `gradquorum/keras/state.py` has the same number.
inline constexpr std::size_t line_bytes = 64;
template <class T>
inline constexpr std::size_t line_size = line_bytes / sizeof(T);

/// Adam's update of a line in motion.
template <class T>
struct MoveLine {
  T lr;     ///< The learning rate, with the moments' scales moved into it.
  T eps;    ///< Added to the square root of the second moment's values.
  T limit;  ///< An element is at rest if m / sqrt(v) is at most this, without the scales.
};

/// The settling of a line's first moment.
template <class T>
struct SettleLine {
  T scale;  ///< The scale of the first moment.
};

/// The arguments of an EmbeddingBag sum. A *bag* is a list of ids whose rows are summed.
struct BagsTask {
  DType type = DType::f32;               ///< The type of the rows and weights: f32 or f64.
  const void* rows = nullptr;            ///< [num_rows, width].
  std::size_t num_rows = 0;              ///< Number of rows.
  std::size_t width = 0;                 ///< Elements per row.
  const std::int64_t* ids = nullptr;     ///< [num_ids]: the row ids of all bags, concatenated.
  const void* weights = nullptr;         ///< [num_ids]: the weight of each id, or null.
  std::size_t num_ids = 0;               ///< Number of ids.
  const std::int64_t* bounds = nullptr;  ///< [num_bags + 1]: bag k has the ids from bounds[k] up to bounds[k + 1].
  std::size_t num_bags = 0;              ///< Number of bags.
  std::size_t gap = 0;                   ///< Elements to skip between rows, for a slice of a wider matrix.
};

/// Returns the prefetch distance in rows. It covers about as many cache lines as a core can have in flight.
constexpr std::size_t rows_ahead(std::size_t row_bytes) { return 2 + 2048 / (row_bytes + 64); }

/// A set of ids that are close together, as a bitmap.
struct Bitmap {
  std::uint64_t* words = nullptr;  ///< One bit for each id from `low` on.
  std::uint32_t* before = nullptr; ///< For each word, the number of set bits in all earlier words.
  std::size_t num_words = 0;       ///< Number of words.
  std::int64_t low = 0;            ///< Id of the first bit.
};

/// Selects between the baseline kernels and the wide (AVX2) kernels.
class InstructionSet {
 public:
  /// Returns whether the wide kernels are in use: the CPU has AVX2, BMI, POPCNT and F16C, and they are not disabled.
  static bool wide() { return flag().load(std::memory_order_relaxed); }

  /// For tests: disables or re-enables the wide kernels. Results must not depend on this.
  static void allow_wide(bool allowed) { flag().store(allowed && supported(), std::memory_order_relaxed); }

  /// Returns whether this CPU can run the wide kernels.
  static bool supported() {
#if defined(__x86_64__)
    // The avx2 check includes OS support for the wide registers. F16C and LZCNT are read with CPUID, because some
    // compilers' __builtin_cpu_supports rejects those names.
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("bmi") && __builtin_cpu_supports("bmi2") &&
           __builtin_cpu_supports("popcnt") && has_f16c_and_lzcnt();
#else
    return false;
#endif
  }

 private:
#if defined(__x86_64__)
  static bool has_f16c_and_lzcnt() {
    unsigned a = 0, b = 0, basic = 0, extended = 0, d = 0;
    return __get_cpuid(1, &a, &b, &basic, &d) != 0 && __get_cpuid(0x80000001, &a, &b, &extended, &d) != 0 &&
           (basic & (1u << 29)) != 0 && (extended & (1u << 5)) != 0;
  }
#endif

  /// Returns the flag that holds the selection.
  static std::atomic<bool>& flag() {
    static std::atomic<bool> wide{supported()};
    return wide;
  }
};

}  // namespace gradquorum
