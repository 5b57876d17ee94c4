// The inner loops that sum *thin* gradient rows, which have at most 16 bytes.
//
// To sum wider rows, merge.hpp first sorts pointers to the rows by id. A thin row is hardly larger than a pointer, so
// these loops skip the sort and add each row directly to the sum for its id.
//
// Only dispatch.hpp includes this file, once per instruction set, after kernels.hpp.
//
// S is the type of the gradients, A is the type in which sums are computed, and D is the type of the result.

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// Adds row i of `from` to row `rank[i]` of `sums`, for each i. `Width` is the number of elements in a row, or 0 to use
/// the runtime argument `width`.
///
/// Integer sums must start at 0. Float sums must start at -0.0, because starting at 0.0 would turn a value of -0.0 into
/// 0.0.
template <class S, class A, bool Weighted, int Width>
GRADQUORUM_FN void scatter_fixed(const unsigned char* from, const std::uint32_t* rank, std::size_t rows,
                                 std::size_t width, A weight, A* sums) {
  const std::size_t w = Width > 0 ? static_cast<std::size_t>(Width) : width;
  for (std::size_t i = 0; i < rows; ++i) {
    A* const sum = sums + rank[i] * w;
    for (std::size_t j = 0; j < w; ++j) {
      S value;
      read(from + (i * w + j) * sizeof(S), value);
      if constexpr (Weighted) sum[j] += widen<S, A>(value) * weight;
      else sum[j] += widen<S, A>(value);
    }
  }
}

/// Calls scatter_fixed, specialized for the common widths.
template <class S, class A, bool Weighted>
GRADQUORUM_TARGET void scatter_rows(const unsigned char* from, const std::uint32_t* rank, std::size_t rows,
                                    std::size_t width, A weight, A* sums) {
  switch (width) {
    case 1: scatter_fixed<S, A, Weighted, 1>(from, rank, rows, width, weight, sums); break;
    case 2: scatter_fixed<S, A, Weighted, 2>(from, rank, rows, width, weight, sums); break;
    case 4: scatter_fixed<S, A, Weighted, 4>(from, rank, rows, width, weight, sums); break;
    default: scatter_fixed<S, A, Weighted, 0>(from, rank, rows, width, weight, sums); break;
  }
}

/// Divides the sums as `task.denominator` specifies, and writes them to `task.out` as type D. There are
/// `task.num_groups` sums, one per distinct id. `sizes[i]` is the number of rows that were added to sum i.
template <class A, class D>
GRADQUORUM_TARGET void finish_thin(const RowsTask& task, const A* sums, const std::uint32_t* sizes) {
  const std::size_t width = task.width;
  if (task.denominator.by_touched && task.touched == nullptr && width == 1) {  // Fast path: the divisor is sizes[i].
    for (std::size_t i = 0; i < task.num_groups; ++i) {  // sizes[i] is below 2^31, so the cast to int32 is safe.
      const D result = narrow<A, D>(static_cast<A>(sums[i] / static_cast<A>(static_cast<std::int32_t>(sizes[i]))));
      std::memcpy(task.out + i * sizeof(D), &result, sizeof(D));
    }
    return;
  }
  for (std::size_t i = 0; i < task.num_groups; ++i) {
    const A divisor = divisor_of<A>(task, i, sizes[i]);
    for (std::size_t j = 0; j < width; ++j) {
      const A sum = sums[i * width + j];
      const D result = narrow<A, D>(divisor != A{1} ? static_cast<A>(sum / divisor) : sum);
      std::memcpy(task.out + (i * width + j) * sizeof(D), &result, sizeof(D));
    }
  }
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
