/// The divisors that turn a sum of gradients into each kind of mean.
#pragma once

#include <cstddef>
#include <cstdint>

#include "gradquorum/dtype.hpp"
#include "gradquorum/tasks.hpp"

namespace gradquorum {

/// Returns the divisor of a weighted mean: the sum of the gradients' weights. A block holds one gradient, or the sum
/// of several. The weights are added in order, so rounding is repeatable.
template <class B>
double total_weight(const B* const* blocks, std::size_t num_blocks) {
  double total = 0.0;
  for (std::size_t b = 0; b < num_blocks; ++b) total += blocks[b]->weight;
  return total;
}

/// Returns a reduction's divisor for `num_gradients` gradients with the total weight `weight`.
inline Denominator denominator_of(Reduction reduction, std::int64_t num_gradients, double weight) {
  switch (reduction) {
    case Reduction::sum: break;
    case Reduction::mean: return {true, 1.0};  // true: divide each row by the number of gradients that touched it.
    case Reduction::mean_by_count: return {false, static_cast<double>(num_gradients)};
    case Reduction::mean_by_weight: return {false, weight};
  }
  return {};
}

}  // namespace gradquorum
