// The inner loops that sum groups of rows.
// Only dispatch.hpp includes this file, once per instruction set (see kernels.hpp).
//
// A *group* is the gradient rows that have the same id, and its sum is one row of the result. A *task* (RowsTask in
// tasks.hpp) lists the groups that one call sums. A gradient may have a *weight*, a factor that scales its rows.
//
// The element types are S for the gradients, A for the sums (the *accumulate type*), and D for the result. Wide<A> is a
// SIMD vector with lanes<A> elements. An input row may be a partial sum of several gradients, and then has the type A.
// If A differs from S, the lowest bit of such a row's address is set (`accumulated_tag`).

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// Reads one SIMD vector of a row, starting at column `at`. If Weighted is set, multiplies it by `weight`.
template <class S, class A, bool Weighted>
GRADQUORUM_FN void load_part(RowAddress row, std::size_t at, A weight, Wide<A>& to) {
  const unsigned char* const base = reinterpret_cast<const unsigned char*>(row & ~accumulated_tag);
  if (std::is_same_v<S, A> || (row & accumulated_tag) != 0) load<A, A>(base + at * sizeof(A), to);
  else load<S, A>(base + at * sizeof(S), to);
  if constexpr (Weighted) to *= weight;
  (void)weight;
}

/// Returns the weight of the j-th row of a group. `weight_of` maps the group's rows to indices into `task.weights`.
template <class A, bool Weighted>
GRADQUORUM_FN A weight_at(const RowsTask& task, const std::uint32_t* weight_of, std::size_t j) {
  if constexpr (Weighted) return static_cast<A>(task.weights[weight_of[j]]);
  else return A{};
}

/// K consecutive SIMD vectors of a row. The compiler keeps this recursive struct in registers, whereas it would keep an
/// array in memory.
template <class A, int K>
struct Pack {
  Wide<A> head;
  Pack<A, K - 1> tail;
};
template <class A>
struct Pack<A, 1> {
  Wide<A> head;
};

/// Adds K vectors of a row, starting at column `at`, to `sums`, or overwrites `sums` if First is set.
template <class S, class A, bool Weighted, bool First, int K>
GRADQUORUM_FN void add_pack(RowAddress row, std::size_t at, A weight, Pack<A, K>& sums) {
  Wide<A> part;
  load_part<S, A, Weighted>(row, at, weight, part);
  if constexpr (First) sums.head = part;
  else sums.head += part;
  if constexpr (K > 1) add_pack<S, A, Weighted, First>(row, at + lanes<A>, weight, sums.tail);
}

/// Divides all vectors of a pack.
template <class A, int K>
GRADQUORUM_FN void divide_pack(Pack<A, K>& sums, A divisor) {
  sums.head /= divisor;
  if constexpr (K > 1) divide_pack(sums.tail, divisor);
}

/// Converts a pack to the type D, and writes it. `stream` selects non-temporal stores, which bypass the cache.
template <class A, class D, int K>
GRADQUORUM_FN void store_pack(unsigned char* to, const Pack<A, K>& sums, bool stream) {
  store<A, D>(to, sums.head, stream);
  if constexpr (K > 1) store_pack<A, D>(to + lanes<A> * sizeof(D), sums.tail, stream);
}

/// Sums K vectors of each of `count` rows, divides the sums, and writes the result.
template <class S, class A, class D, bool Weighted, int K>
GRADQUORUM_FN void sum_vectors(const RowsTask& task, const RowAddress* rows, const std::uint32_t* weight_of,
                               std::size_t count, std::size_t at, A divisor, unsigned char* out) {
  Pack<A, K> sums;
  add_pack<S, A, Weighted, true>(rows[0], at, weight_at<A, Weighted>(task, weight_of, 0), sums);
  for (std::size_t j = 1; j < count; ++j)
    add_pack<S, A, Weighted, false>(rows[j], at, weight_at<A, Weighted>(task, weight_of, j), sums);
  if (divisor != A{1}) divide_pack(sums, divisor);
  store_pack<A, D>(out + at * sizeof(D), sums, task.stream);
}

/// Returns one element of a row in the accumulate type.
template <class S, class A>
GRADQUORUM_FN A element(RowAddress row, std::size_t at) {
  const unsigned char* const base = reinterpret_cast<const unsigned char*>(row & ~accumulated_tag);
  if (std::is_same_v<S, A> || (row & accumulated_tag) != 0) {
    A value;
    read(base + at * sizeof(A), value);
    return value;
  }
  S value;
  read(base + at * sizeof(S), value);
  return widen<S, A>(value);
}

/// The scalar version of sum_vectors.
template <class S, class A, class D, bool Weighted>
GRADQUORUM_FN void sum_element(const RowsTask& task, const RowAddress* rows, const std::uint32_t* weight_of,
                               std::size_t count, std::size_t at, A divisor, unsigned char* out) {
  A sum{};
  for (std::size_t j = 0; j < count; ++j) {
    A value = element<S, A>(rows[j], at);
    if constexpr (Weighted) value *= weight_at<A, Weighted>(task, weight_of, j);
    sum = j == 0 ? value : static_cast<A>(sum + value);
  }
  if (divisor != A{1}) sum /= divisor;
  const D result = narrow<A, D>(sum);
  std::memcpy(out + at * sizeof(D), &result, sizeof(D));
}

/// Prefetches `bytes` bytes, one cache line at a time. The address does not have to be valid.
GRADQUORUM_FN void fetch_lines(RowAddress from, std::size_t bytes) {
  for (std::size_t at = 0; at < bytes; at += 64) __builtin_prefetch(reinterpret_cast<const char*>(from + at), 0, 3);
}

/// Prefetches the first `bytes` bytes of a row. The row does not have to be aligned to a cache line.
/// A *burst* is an aligned range of `burst_bytes` bytes. With Fetch::bursts, if the row reaches into a new burst, that
/// whole burst is prefetched too. This is much faster than prefetching the burst's rows one by one.
GRADQUORUM_FN void fetch_row(RowAddress row, std::size_t bytes, Fetch fetch) {
  if (fetch == Fetch::bursts) {
    const RowAddress last = row + bytes - 1;
    if (last % burst_bytes < bytes)
      for (std::size_t at = 0; at < burst_bytes; at += 64)
        __builtin_prefetch(reinterpret_cast<const char*>(last - last % burst_bytes + at), 0, 2);
  }
  fetch_lines(row, bytes);
  __builtin_prefetch(reinterpret_cast<const char*>(row + bytes - 1), 0, 3);
}

/// Returns the divisor for a group of `count` rows: either a constant, or the number of gradients that touched the id.
template <class A>
GRADQUORUM_FN A divisor_of(const RowsTask& task, std::size_t group, std::size_t count) {
  if (!task.denominator.by_touched) return static_cast<A>(task.denominator.number);
  return static_cast<A>(task.touched != nullptr ? task.touched[group] : static_cast<std::int64_t>(count));
}

/// Sums a task's groups if the rows are exactly K vectors wide. The sums stay in registers, with no loop over columns.
template <class A, int K, Fetch F>
GRADQUORUM_FN void sum_short_rows_fetching(const RowsTask& task) {
  constexpr std::size_t bytes = K * sizeof(Wide<A>);
  constexpr std::size_t ahead = 2048 / bytes;  // The prefetch distance, in rows.
  const std::size_t fetch_until = F != Fetch::nothing && task.num_rows > ahead ? task.num_rows - ahead : 0;
  std::size_t i = 0;
  for (std::size_t group = 0; group < task.num_groups; ++group) {
    // `ends` counts rows from the start of the first task. `skipped` is the number of rows in earlier tasks.
    const std::size_t end = task.ends[group] - task.skipped;
    const std::size_t count = end - i;
    Pack<A, K> sums;
    if (i < fetch_until) fetch_row(task.rows[i + ahead], bytes, F);
    add_pack<A, A, false, true>(task.rows[i], 0, A{}, sums);
    while (++i < end) {
      if (i < fetch_until) fetch_row(task.rows[i + ahead], bytes, F);
      add_pack<A, A, false, false>(task.rows[i], 0, A{}, sums);
    }
    const A divisor = divisor_of<A>(task, group, count);
    if (divisor != A{1}) divide_pack(sums, divisor);
    store_pack<A, A>(task.out + group * bytes, sums, task.stream);
  }
}

/// Dispatches on the task's prefetch mode once, because a check per row would slow down such a short loop.
template <class A, int K>
GRADQUORUM_FN void sum_short_rows(const RowsTask& task) {
  switch (task.fetch) {
    case Fetch::nothing: return sum_short_rows_fetching<A, K, Fetch::nothing>(task);
    case Fetch::rows: return sum_short_rows_fetching<A, K, Fetch::rows>(task);
    case Fetch::bursts: return sum_short_rows_fetching<A, K, Fetch::bursts>(task);
  }
}

/// Sums a task's groups for any row width. With FetchAlong, upcoming rows are prefetched piece by piece in the loop
/// over the columns, because prefetching a long row all at once stalls the sums.
template <class S, class A, class D, bool Weighted, bool FetchAlong = false>
GRADQUORUM_FN void sum_any_rows(const RowsTask& task) {
  constexpr std::size_t n = lanes<A>;
  const std::size_t width = task.width;
  const std::size_t out_bytes = width * sizeof(D);
  const std::size_t fetched = std::min<std::size_t>(width * sizeof(S), 1024);
  const std::size_t ahead = std::max<std::size_t>(2, std::min<std::size_t>(64, 4096 / (fetched + 1)));
  const std::size_t fetch_until = task.fetch != Fetch::nothing ? task.num_rows : 0;
  unsigned char* out = task.out;
  std::size_t first = 0;
  for (std::size_t group = 0; group < task.num_groups; ++group) {
    const std::size_t end = task.ends[group] - task.skipped;
    const std::size_t count = end - first;
    const RowAddress* const rows = task.rows + first;
    const std::uint32_t* const weight_of = Weighted ? task.weight_of + first : nullptr;
    const std::size_t stop = std::min(first + ahead + count, fetch_until);
    if constexpr (!FetchAlong)
      for (std::size_t i = first + ahead; i < stop; ++i) fetch_row(task.rows[i], fetched, task.fetch);
    const A divisor = divisor_of<A>(task, group, count);
    std::size_t at = 0;
    if constexpr (std::is_same_v<S, A> && !Weighted) {  // Unroll by 8 only in this case, to limit compile time.
      for (; at + 8 * n <= width; at += 8 * n) {
        if constexpr (FetchAlong)
          for (std::size_t i = first + ahead; i < stop; ++i) fetch_lines(task.rows[i] + at * sizeof(S), 8 * n * sizeof(S));
        sum_vectors<S, A, D, Weighted, 8>(task, rows, weight_of, count, at, divisor, out);
      }
    }
    for (; at + 4 * n <= width; at += 4 * n)
      sum_vectors<S, A, D, Weighted, 4>(task, rows, weight_of, count, at, divisor, out);
    for (; at + n <= width; at += n)
      sum_vectors<S, A, D, Weighted, 1>(task, rows, weight_of, count, at, divisor, out);
    for (; at < width; ++at) sum_element<S, A, D, Weighted>(task, rows, weight_of, count, at, divisor, out);
    first += count;
    out += out_bytes;
  }
}

/// Sums a task's groups. The task is passed by value, because with a reference the compiler would assume that a vector
/// store may change the task, and would reload the task's fields after each store.
template <class S, class A, class D, bool Weighted>
GRADQUORUM_TARGET void sum_rows(const RowsTask task) {
  if constexpr (std::is_same_v<S, float> && std::is_same_v<A, float> && !Weighted) {  // The common case for embeddings.
    switch (task.width) {
      case 2 * lanes<A>: sum_short_rows<A, 2>(task); break;
      case 4 * lanes<A>: sum_short_rows<A, 4>(task); break;
      case 8 * lanes<A>: sum_short_rows<A, 8>(task); break;
      default:
        if (task.width >= 256) sum_any_rows<S, A, D, Weighted, true>(task);
        else sum_any_rows<S, A, D, Weighted>(task);
    }
  } else {
    sum_any_rows<S, A, D, Weighted>(task);
  }
#if defined(__x86_64__)
  if (task.stream) _mm_sfence();
#endif
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
