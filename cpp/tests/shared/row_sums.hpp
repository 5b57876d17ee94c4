/// Lets the tests and the fuzzers share one build of the kernels that add up rows, which take the longest to compile.
/// CMake includes this before each of their sources. A pair of types that is not listed is compiled where it is used.
#pragma once

#include "gradquorum/dispatch.hpp"

#define GRADQUORUM_ROW_SUMS(prefix)                                         \
  prefix void sum_rows<F16, float>(const RowsTask&, bool);                  \
  prefix void sum_rows<F16, double>(const RowsTask&, bool);                 \
  prefix void sum_rows<BF16, float>(const RowsTask&, bool);                 \
  prefix void sum_rows<BF16, double>(const RowsTask&, bool);                \
  prefix void sum_rows<float, float>(const RowsTask&, bool);                \
  prefix void sum_rows<float, double>(const RowsTask&, bool);               \
  prefix void sum_rows<double, double>(const RowsTask&, bool);              \
  prefix void sum_rows<std::int32_t, std::uint64_t>(const RowsTask&, bool); \
  prefix void sum_rows<std::uint64_t, std::uint64_t>(const RowsTask&, bool);

namespace gradquorum {
GRADQUORUM_ROW_SUMS(extern template)
}
