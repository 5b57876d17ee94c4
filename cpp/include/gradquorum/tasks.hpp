/// Plain descriptions of work that the kernels do, and the choice of the instruction set.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>

#if defined(__x86_64__)
#include <cpuid.h>
#endif

#include "gradquorum/dtype.hpp"

namespace gradquorum {

/// Address of a row. The lowest bit, free because every element has two bytes or more, is set when
/// the row is in the accumulate type instead of the storage type.
using RowAddress = std::uintptr_t;
inline constexpr RowAddress accumulated_tag = 1;

/// Memory gives so many bytes that follow each other much faster at once than a short row at a time.
inline constexpr std::size_t burst_bytes = 1024;

/// What is asked of memory ahead of its use.
enum class Fetch {
  nothing,  ///< The rows are in the caches.
  rows,     ///< Each row.
  bursts,   ///< Each row, and with the first that reaches into an aligned burst all of that.
};

/// What sums are divided by.
struct Denominator {
  bool by_touched = false;  ///< For each row the number of gradients that touched it, or else
  double number = 1.0;      ///< one number for all rows.
};

/// Groups of rows to be added up, each group giving one result row.
struct RowsTask {
  const RowAddress* rows = nullptr;            ///< Rows, group after group, each in log order.
  std::size_t num_rows = 0;                    ///< Number of rows.
  const std::uint32_t* ends = nullptr;         ///< For each group the end of its rows.
  std::uint32_t skipped = 0;                   ///< What `ends` is ahead of `rows` by.
  std::size_t num_groups = 0;                  ///< Number of groups.
  const std::uint32_t* weight_of = nullptr;    ///< For each row the place of its weight, or null.
  const double* weights = nullptr;             ///< Weights, each exact in the accumulate type.
  const std::int64_t* touched = nullptr;       ///< Gradients per group; null: as many as rows.
  Denominator denominator;                     ///< What the sums are divided by.
  std::size_t width = 0;                       ///< Elements per row.
  unsigned char* out = nullptr;                ///< Result rows, one after the other.
  Fetch fetch = Fetch::rows;                   ///< What is asked for ahead.
  bool stream = false;                         ///< Write around the caches; rows must be multiples of 32 bytes.
};

/// The rules of the row optimizers; `row_updates.py` has their formulas.
enum class Rule : std::uint8_t { sgd, adagrad, rowwise_adagrad, adam };

/// Number of arrays in a rule's state.
constexpr std::size_t num_states(Rule rule) { return rule == Rule::sgd ? 0 : rule == Rule::adam ? 2 : 1; }

/// Elements per row of a rule's state of that number; 0 if it has no such state.
constexpr std::size_t state_width(Rule rule, std::size_t number, std::size_t width) {
  if (number >= num_states(rule)) return 0;
  return rule == Rule::rowwise_adagrad ? 1 : width;
}

/// One step of a rule.
struct Update {
  Rule rule = Rule::sgd;  ///< The formula.
  double lr = 0.0;        ///< Learning rate, with any correction for the step.
  double eps = 0.0;       ///< Added to the root that divides.
  double keep = 1.0;      ///< Share of a row that weight decay leaves.
  double rate1 = 0.0;     ///< Adam: 1 - beta1.
  double rate2 = 0.0;     ///< Adam: 1 - beta2.
};

/// Parameters and their optimizer's state. No two of the arrays overlap.
struct Table {
  DType type = DType::f32;   ///< f32 or f64, of all arrays.
  std::size_t num_rows = 0;  ///< Of each array.
  std::size_t width = 0;     ///< Elements per row.
  void* rows = nullptr;      ///< [num_rows, width].
  void* state[2] = {};       ///< [num_rows, state_width()], as many as the rule has.
};

/// A stretch of the rows of a gradient, to be applied to a table.
struct UpdateTask {
  Table table;                        ///< What is changed.
  const std::int64_t* ids = nullptr;  ///< Distinct rows of the table; null: row i is for row i.
  const void* values = nullptr;       ///< One row for each id.
  std::size_t begin = 0;              ///< First row of the stretch.
  std::size_t end = 0;                ///< Behind its last.
};

/// One step of dense Adam; `dense_adam.py` has the formula.
struct AdamStep {
  double lr = 0.0;       ///< Learning rate, with both bias corrections.
  double eps = 0.0;      ///< Added to the root that divides, with the second bias correction.
  double beta1 = 0.0;    ///< Decay of the mean.
  double beta2 = 0.0;    ///< Decay of the mean square.
  double keep = 1.0;     ///< Share of a row that decoupled weight decay leaves.
  double penalty = 0.0;  ///< Share of a row that is added to its gradient.
};

/// What a run of steps without a gradient does to a row of type T.
template <class T>
struct Plan {
  static constexpr int num_terms = sizeof(T) == 4 ? 8 : 16;               ///< Length of the series.
  static constexpr double tolerance = sizeof(T) == 4 ? 0x1p-24 : 1e-14;  ///< Bound on error / size.

  double keep;              ///< Factor of the weight.
  double decay1;            ///< Factor of the mean.
  double decay2;            ///< Factor of the mean square.
  double center;            ///< The eps around which the series is expanded.
  double size;              ///< Lower bound on the row's move, in units of m / (sqrt(v) + center).
  double error;             ///< Upper bound on what the series leaves out, in the same units.
  double terms[num_terms];  ///< The move in those units, as a polynomial in center / (sqrt(v) + center).
};

/// The steps that the rows of a table have missed since all were last up to date.
struct Backlog {
  std::int32_t* last = nullptr;  ///< For each row, how many of the steps it has made.
  void* plans = nullptr;         ///< Plan [capacity]: plan i is for the rows that have made i steps.
  std::size_t capacity = 0;      ///< Most steps that it can hold.
  std::size_t num_steps = 0;     ///< Steps that it holds, at most `capacity`.

  /// The plan of a row, or null if the row is up to date. No number in `last` leads outside the plans.
  template <class T>
  const Plan<T>* plan_of(std::size_t row) const {
    const auto made = static_cast<std::size_t>(last[row]);
    return made < num_steps ? static_cast<const Plan<T>*>(plans) + made : nullptr;
  }
};

/// Rows to be summed into bags.
struct BagsTask {
  DType type = DType::f32;               ///< f32 or f64, of rows and weights.
  const void* rows = nullptr;            ///< [num_rows, width].
  std::size_t num_rows = 0;              ///< Number of rows.
  std::size_t width = 0;                 ///< Elements per row.
  const std::int64_t* ids = nullptr;     ///< [num_ids]: the rows of all bags, bag after bag.
  const void* weights = nullptr;         ///< [num_ids]: what each is multiplied by; or null.
  std::size_t num_ids = 0;               ///< Number of ids.
  const std::int64_t* bounds = nullptr;  ///< [num_bags + 1]: where each bag begins among the ids, and the last one ends.
  std::size_t num_bags = 0;              ///< Number of bags.
  std::size_t gap = 0;                   ///< Elements between two rows, if they are columns of a wider matrix.
};

/// How many rows of a table are asked for ahead of their use: about as many cache lines as a core has on their way.
constexpr std::size_t rows_ahead(std::size_t row_bytes) { return 2 + 2048 / (row_bytes + 64); }

/// Ids of one range of ids, in a bitmap.
struct Bitmap {
  std::uint64_t* words = nullptr;  ///< One bit for each id from `low` on.
  std::uint32_t* before = nullptr; ///< For each word the number of bits in the words before it.
  std::size_t num_words = 0;       ///< Number of words.
  std::int64_t low = 0;            ///< Id of the first bit.
};

/// Whether the kernels for newer processors are used.
class InstructionSet {
 public:
  /// True if this processor has AVX2, BMI, POPCNT and F16C, and nobody has said otherwise.
  static bool wide() { return flag().load(std::memory_order_relaxed); }

  /// For tests: forbids (or allows again) the wide kernels. Results must not depend on it.
  static void allow_wide(bool allowed) { flag().store(allowed && supported(), std::memory_order_relaxed); }

  /// True if this processor can run the wide kernels.
  static bool supported() {
#if defined(__x86_64__)
    // avx2 includes that the system saves the wide registers. Not every compiler knows the names of the last two.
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

  /// The choice; atomic.
  static std::atomic<bool>& flag() {
    static std::atomic<bool> wide{supported()};
    return wide;
  }
};

}  // namespace gradquorum
