// The inner loops over ids. Only dispatch.hpp includes this file, once per instruction set (see kernels.hpp).
//
// Calling mark_ids, count_ids and rank_ids, in that order, sorts ids with a Bitmap that has one bit per possible id.
// The Bitmap is passed by value. If it were a reference, the compiler would reload its fields after each store.

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// Copies ids, and returns whether they are sorted and unique. Another thread may modify `from` meanwhile, so the order
/// is checked on the copy, which is what the caller will use.
GRADQUORUM_TARGET inline bool copy_ids(const std::int64_t* from, std::size_t count, std::int64_t* to) {
  constexpr std::size_t run = 512;  // Copy this many ids at a time, and check them while they are in the L1 cache.
  // `falls` becomes true if any id is less than or equal to its predecessor.
  bool falls = false;
  for (std::size_t begin = 0; begin < count; begin += run) {
    const std::size_t end = std::min(begin + run, count);
    std::memcpy(to + begin, from + begin, (end - begin) * sizeof(std::int64_t));
    std::int64_t any = 0;
    for (std::size_t i = begin == 0 ? 1 : begin; i < end; ++i) any |= to[i] <= to[i - 1] ? -1 : 0;
    falls |= any != 0;
  }
  return !falls;
}

/// Finds the smallest and the largest id. `count` must be at least 1.
GRADQUORUM_TARGET inline void min_max_ids(const std::int64_t* ids, std::size_t count, std::int64_t& low,
                                          std::int64_t& high) {
  std::int64_t least = ids[0];
  std::int64_t most = ids[0];
  for (std::size_t i = 1; i < count; ++i) {
    least = ids[i] < least ? ids[i] : least;
    most = ids[i] > most ? ids[i] : most;
  }
  low = least;
  high = most;
}

/// Returns the bit position of an id in the bitmap.
GRADQUORUM_FN std::uint64_t place(const Bitmap& map, std::int64_t id) {
  return static_cast<std::uint64_t>(id) - static_cast<std::uint64_t>(map.low);
}

/// Sets the bit of each id.
GRADQUORUM_TARGET inline void mark_ids(const Bitmap map, const std::int64_t* ids, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) {
    const std::uint64_t x = place(map, ids[i]);
    map.words[x >> 6] |= std::uint64_t{1} << (x & 63);
  }
}

/// Sets `map.before[w]` to the number of set bits before the 64-bit word w. Returns the number of distinct ids.
GRADQUORUM_TARGET inline std::size_t count_ids(const Bitmap map) {
  std::size_t found = 0;
  for (std::size_t w = 0; w < map.num_words; ++w) {
    map.before[w] = static_cast<std::uint32_t>(found);
    found += static_cast<std::size_t>(__builtin_popcountll(map.words[w]));
  }
  return found;
}

/// Sets `rank[i]` to r, the position of `ids[i]` among the sorted distinct ids. Also increments `sizes[r]`, which
/// counts how often that id occurs, and writes the id to `distinct[r]`. Filling `distinct` here is faster than scanning
/// the bitmap, which would mispredict a branch on most words.
GRADQUORUM_TARGET inline void rank_ids(const Bitmap map, const std::int64_t* ids, std::size_t count,
                                       std::uint32_t* rank, std::int64_t* distinct, std::uint32_t* sizes) {
  for (std::size_t i = 0; i < count; ++i) {
    const std::uint64_t x = place(map, ids[i]);
    const std::uint64_t below = map.words[x >> 6] & ((std::uint64_t{1} << (x & 63)) - 1);
    const std::uint32_t r = map.before[x >> 6] + static_cast<std::uint32_t>(__builtin_popcountll(below));
    rank[i] = r;
    distinct[r] = ids[i];
    ++sizes[r];
  }
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
