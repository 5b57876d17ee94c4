// The inner loop of EmbeddingBag's sum. Only dispatch.hpp includes this file, once per instruction set (see
// kernels.hpp).
//
// As in torch.nn.EmbeddingBag, a *bag* is a list of ids whose rows are summed.

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// Computes K SIMD vectors of a bag's sum, starting at column `at`. The bag's ids are at positions [first, end) of
/// `task.ids`. The call for column 0 also prefetches upcoming rows.
template <class T, bool Weighted, int K>
GRADQUORUM_FN void sum_bag_part(const BagsTask& task, std::size_t first, std::size_t end, std::size_t at, T* out) {
  const T* const rows = static_cast<const T*>(task.rows);
  const std::size_t stride = task.width + task.gap;  // `gap` is nonzero for a column slice of a wider matrix.
  const auto row = [&](std::size_t i) { return rows + static_cast<std::size_t>(task.ids[i]) * stride; };
  const std::size_t ahead = 2 * rows_ahead(task.width * sizeof(T));
  Pack<T, K> sums{};
  for (std::size_t i = first; i < end; ++i) {
    if (at == 0 && i + ahead < task.num_ids) fetch_row(row(i + ahead), task.width * sizeof(T));
    const T weight = Weighted ? static_cast<const T*>(task.weights)[i] : T{};
    add_pack<T, T, Weighted, false>(reinterpret_cast<RowAddress>(row(i)), at, weight, sums);
  }
  store_pack<T, T>(reinterpret_cast<unsigned char*>(out + at), sums, false);
}

/// Sums the bags [begin, end). Each sum starts at zero, and adds the rows in the order of the bag's ids.
template <class T, bool Weighted>
GRADQUORUM_TARGET void sum_bags(const BagsTask task, std::size_t begin, std::size_t end, T* out) {
  constexpr std::size_t n = lanes<T>;
  const std::size_t width = task.width, stride = width + task.gap;
  for (std::size_t bag = begin; bag < end; ++bag) {
    const auto first = static_cast<std::size_t>(task.bounds[bag]), last = static_cast<std::size_t>(task.bounds[bag + 1]);
    T* const sums = out + bag * width;
    std::size_t at = 0;
    for (; at + 8 * n <= width; at += 8 * n) sum_bag_part<T, Weighted, 8>(task, first, last, at, sums);
    for (; at + 2 * n <= width; at += 2 * n) sum_bag_part<T, Weighted, 2>(task, first, last, at, sums);
    for (; at + n <= width; at += n) sum_bag_part<T, Weighted, 1>(task, first, last, at, sums);
    for (; at < width; ++at) {
      T sum = 0;
      for (std::size_t i = first; i < last; ++i) {
        const T value = static_cast<const T*>(task.rows)[static_cast<std::size_t>(task.ids[i]) * stride + at];
        sum += Weighted ? value * static_cast<const T*>(task.weights)[i] : value;
      }
      sums[at] = sum;
    }
  }
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
