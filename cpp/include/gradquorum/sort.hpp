/// Stable sorting of gradient rows by id. It reorders pointers to the rows, and copies no values.
///
/// A *block* holds one gradient's ids and rows, or the sum of several gradients. One call sorts a *range*: the rows,
/// from all blocks, whose ids lie in one interval. A *span* is the part of one block that lies in a range.
///
/// A range is *dense* if its ids are close together, and is then sorted with a bitmap. Other ranges are *sparse*, and
/// use bucket sort, radix sort, or a merge of sorted runs.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <stdexcept>

#include "gradquorum/dispatch.hpp"
#include "gradquorum/pool.hpp"
#include "gradquorum/tasks.hpp"

namespace gradquorum {

/// Consecutive rows of one block.
struct Span {
  const std::int64_t* ids = nullptr;         ///< Ids of the rows.
  std::size_t count = 0;                     ///< Number of rows.
  RowAddress row = 0;                        ///< The address of the first row.
  std::size_t stride = 0;                    ///< Bytes from row to row.
  const std::uint32_t* counts32 = nullptr;   ///< The number of gradients summed into each row, or null.
  const std::int64_t* counts64 = nullptr;    ///< The same in 64 bits. If both are null, every count is 1.
  std::uint32_t number = 0;                  ///< The block's index among the non-empty blocks.
  double weight = 1.0;                       ///< The factor that the rows are multiplied by.

  /// Returns the number of gradients that contributed to row i.
  std::int64_t touched(std::size_t i) const {
    if (counts32 != nullptr) return counts32[i];
    return counts64 != nullptr ? counts64[i] : 1;
  }
};

/// The spans of one range of ids.
struct SpanList {
  const Span* spans = nullptr;     ///< In the order of summation. Each has at least one row.
  std::size_t size = 0;            ///< Number of spans.
  std::size_t num_rows = 0;        ///< Rows of all spans.
  bool ascending = true;           ///< Whether the ids of each span are sorted and unique.
  std::int64_t low = 0;            ///< A lower bound on the ids.
  std::int64_t high = 0;           ///< An upper bound on the ids.
};

/// The output arrays of a sort. Each array has room for all rows of the range.
///
/// merge.hpp also uses these arrays when it sums very narrow rows without sorting them. In that case, `rows` holds the
/// sums, and `ends` holds each id's number of rows.
struct Ordered {
  std::int64_t* ids = nullptr;        ///< Distinct ids, ascending.
  std::uint32_t* ends = nullptr;      ///< The end of each id's rows in `rows`.
  RowAddress* rows = nullptr;         ///< Row addresses, sorted by id. Equal ids keep the order of the spans.
  std::uint32_t* weight_of = nullptr; ///< Each row's Span::number, to look up its weight. Null if not needed.
  std::int64_t* touched = nullptr;    ///< The number of gradients that touched each id. Null if not needed.
};

/// The maximum number of 64-bit words in a bitmap, chosen so that the bitmap and its prefix sums stay in the caches.
inline constexpr std::size_t max_bitmap_words = std::size_t{1} << 17;

/// Returns the number of words in a bitmap for the ids from `low` to `high`.
inline std::uint64_t bitmap_words(std::int64_t low, std::int64_t high) {
  return ((static_cast<std::uint64_t>(high) - static_cast<std::uint64_t>(low)) >> 6) + 1;
}

/// Returns whether a bitmap is faster than sorting for this range. For evenly spread ids, the bitmap wins while
/// `(high - low) / num_rows` is below about 100. For clustered ids, it wins up to a ratio of several hundred.
inline bool is_dense(const SpanList& list) {
  const std::uint64_t words = bitmap_words(list.low, list.high);
  return words <= max_bitmap_words && words <= 64 + 2 * static_cast<std::uint64_t>(list.num_rows);
}

/// The bitmap of a range. It owns its memory.
class RangeBitmap {
 public:
  /// Marks all ids of the spans.
  explicit RangeBitmap(const SpanList& list) {
    map_.num_words = static_cast<std::size_t>(bitmap_words(list.low, list.high));
    map_.low = list.low;
    memory_ = Buffer::scratch(map_.num_words * (sizeof(std::uint64_t) + sizeof(std::uint32_t)));
    map_.words = memory_.as<std::uint64_t>();
    map_.before = reinterpret_cast<std::uint32_t*>(map_.words + map_.num_words);
    std::memset(map_.words, 0, map_.num_words * sizeof(std::uint64_t));
    for (std::size_t s = 0; s < list.size; ++s)
      GRADQUORUM_DISPATCH(mark_ids(map_, list.spans[s].ids, list.spans[s].count));
    size_ = GRADQUORUM_DISPATCH(count_ids(map_));
  }

  /// Number of distinct ids.
  std::size_t size() const { return size_; }

  /// Finds the rank r of each id in the span, which is its index among the range's sorted distinct ids. Writes r to
  /// `ranks`, stores the id in `out.ids[r]`, and counts the row in `out.ends[r]`.
  void rank(const Span& span, std::uint32_t* ranks, const Ordered& out) const {
    GRADQUORUM_DISPATCH(rank_ids(map_, span.ids, span.count, ranks, out.ids, out.ends));
  }

 private:
  Buffer memory_;         ///< The arrays `words` and `before` of map_.
  Bitmap map_;            ///< Points into memory_.
  std::size_t size_ = 0;  ///< Number of set bits.
};

/// Adds a span's gradient counts to the per-id totals.
inline void add_touched(const Span& span, const std::uint32_t* ranks, std::int64_t* touched) {
  for (std::size_t i = 0; i < span.count; ++i) touched[ranks[i]] += span.touched(i);
}

/// Sorts a dense range, and returns the number of distinct ids.
inline std::size_t order_dense(const SpanList& list, const Ordered& out) {
  const RangeBitmap map(list);
  const Buffer ranks = Buffer::scratch(list.num_rows * sizeof(std::uint32_t));
  const std::size_t distinct = map.size();
  std::memset(out.ends, 0, distinct * sizeof(std::uint32_t));
  if (out.touched != nullptr) std::memset(out.touched, 0, distinct * sizeof(std::int64_t));
  // `ends` first holds each id's number of rows, then their start offset, and finally their end offset.
  std::uint32_t* rank = ranks.as<std::uint32_t>();
  for (std::size_t s = 0; s < list.size; ++s) {
    map.rank(list.spans[s], rank, out);
    if (out.touched != nullptr) add_touched(list.spans[s], rank, out.touched);
    rank += list.spans[s].count;
  }
  std::uint32_t start = 0;
  for (std::size_t r = 0; r < distinct; ++r) {
    const std::uint32_t size = out.ends[r];
    out.ends[r] = start;
    start += size;
  }
  rank = ranks.as<std::uint32_t>();
  for (std::size_t s = 0; s < list.size; ++s) {
    const Span span = list.spans[s];  // A copy, so that the stores below cannot alias it.
    RowAddress row = span.row;
    if (out.weight_of == nullptr) {
      for (std::size_t i = 0; i < span.count; ++i, row += span.stride) out.rows[out.ends[rank[i]]++] = row;
    } else {
      for (std::size_t i = 0; i < span.count; ++i, row += span.stride) {
        const std::uint32_t at = out.ends[rank[i]]++;
        out.rows[at] = row;
        out.weight_of[at] = span.number;
      }
    }
    rank += span.count;
  }
  return distinct;
}

/// The sort record of one row.
struct Entry {
  std::uint64_t key;   ///< The id minus the lowest id.
  std::uint32_t span;  ///< The index of the row's span.
  std::uint32_t row;   ///< The index of the row within that span.
};

/// Stably merges sorted runs in pairs. Run i ends at `ends[i]`. Returns the buffer that holds the result.
inline Entry* merge_runs(Entry* from, Entry* to, std::size_t* ends, std::size_t num_runs) {
  while (num_runs > 1) {
    std::size_t begin = 0;
    std::size_t kept = 0;
    for (std::size_t run = 0; run < num_runs; run += 2) {
      const std::size_t middle = ends[run];
      const std::size_t end = run + 1 < num_runs ? ends[run + 1] : middle;
      std::size_t a = begin;
      std::size_t b = middle;
      std::size_t o = begin;
      while (a < middle && b < end) {
        const bool right = from[b].key < from[a].key;
        to[o++] = from[right ? b : a];
        b += right;
        a += !right;
      }
      if (a < middle) std::memcpy(to + o, from + a, (middle - a) * sizeof(Entry));
      else if (b < end) std::memcpy(to + o, from + b, (end - b) * sizeof(Entry));
      ends[kept++] = end;
      begin = end;
    }
    num_runs = kept;
    std::swap(from, to);
  }
  return from;
}

/// Stably sorts by key, skipping the bytes that all keys share. Returns the buffer that holds the result.
inline Entry* radix_sort(Entry* from, Entry* to, std::size_t count, std::uint64_t max_key) {
  for (unsigned shift = 0; shift < 64 && (max_key >> shift) != 0; shift += 8) {
    std::size_t places[256] = {};
    for (std::size_t i = 0; i < count; ++i) ++places[(from[i].key >> shift) & 255u];
    if (places[(from[0].key >> shift) & 255u] == count) continue;  // All keys share this byte.
    std::size_t place = 0;
    for (std::size_t& entry : places) {
      const std::size_t size = entry;
      entry = place;
      place += size;
    }
    for (std::size_t i = 0; i < count; ++i) to[places[(from[i].key >> shift) & 255u]++] = from[i];
    std::swap(from, to);
  }
  return from;
}

/// Returns whether the spans are sorted, and merge_runs would need no more passes than radix_sort.
inline bool prefer_merge(const SpanList& list) {
  if (!list.ascending) return false;
  std::size_t levels = 0;
  while ((std::size_t{1} << levels) < list.size) ++levels;
  std::size_t digits = 0;
  const std::uint64_t range = static_cast<std::uint64_t>(list.high) - static_cast<std::uint64_t>(list.low);
  while (digits < 8 && (range >> (8 * digits)) != 0) ++digits;
  return levels <= digits;
}

/// Stably sorts by leading bits into about one bucket per entry, and then sorts within each bucket. Returns `to`, or
/// null if too many keys share their leading bits. `from` is not modified.
inline Entry* bucket_sort(const Entry* from, Entry* to, std::size_t count, std::uint64_t max_key) {
  unsigned shift = 0;
  while ((max_key >> shift) >= 2 * static_cast<std::uint64_t>(count)) ++shift;
  const std::size_t num_buckets = static_cast<std::size_t>(max_key >> shift) + 1;
  const Buffer memory = Buffer::scratch(num_buckets * sizeof(std::uint32_t));
  std::uint32_t* const places = memory.as<std::uint32_t>();
  std::memset(places, 0, num_buckets * sizeof(std::uint32_t));
  std::uint64_t pairs = 0;  // An upper bound on the steps of the insertion sort.
  for (std::size_t i = 0; i < count; ++i) pairs += places[from[i].key >> shift]++;
  // Crowded buckets usually make the insertion sort slow, so give up early.
  //
  // Keys that use all 8 bytes are the exception, because radix sort would need 8 passes for them. They are probably
  // hashes, so the keys in a crowded bucket are probably equal and need no moves. For such keys, try the insertion
  // sort, and stop if it takes too many steps.
  const bool is_crowded = pairs > 8 * static_cast<std::uint64_t>(count);
  if (is_crowded && max_key >> 56 == 0) return nullptr;
  std::uint32_t place = 0;
  for (std::size_t b = 0; b < num_buckets; ++b) {
    const std::uint32_t size = places[b];
    places[b] = place;
    place += size;
  }
  for (std::size_t i = 0; i < count; ++i) to[places[from[i].key >> shift]++] = from[i];
  std::uint64_t steps = 0;
  for (std::size_t i = 1; i < count; ++i) {  // Insertion sort. No entry moves beyond its bucket.
    if (to[i - 1].key <= to[i].key) continue;
    const Entry entry = to[i];
    std::size_t hole = i;
    for (; hole > 0 && to[hole - 1].key > entry.key; --hole) to[hole] = to[hole - 1];
    to[hole] = entry;
    if ((steps += i - hole) > 8 * static_cast<std::uint64_t>(count)) return nullptr;
  }
  return to;
}

/// Sorts a sparse range, and returns the number of distinct ids.
inline std::size_t order_sparse(const SpanList& list, const Ordered& out) {
  const std::size_t n = list.num_rows;
  const Buffer entries = Buffer::scratch(checked_mul(2 * sizeof(Entry), n));
  const Buffer sources(checked_mul(list.size, sizeof(std::size_t)));
  Entry* const first = entries.as<Entry>();
  std::size_t* const ends = sources.as<std::size_t>();
  std::size_t e = 0;
  for (std::size_t s = 0; s < list.size; ++s) {
    const Span& span = list.spans[s];
    for (std::size_t i = 0; i < span.count; ++i, ++e)
      first[e] = Entry{static_cast<std::uint64_t>(span.ids[i]) - static_cast<std::uint64_t>(list.low),
                       static_cast<std::uint32_t>(s), static_cast<std::uint32_t>(i)};
    ends[s] = e;
  }
  const std::uint64_t range = static_cast<std::uint64_t>(list.high) - static_cast<std::uint64_t>(list.low);
  const Entry* sorted = bucket_sort(first, first + n, n, range);
  if (sorted == nullptr && prefer_merge(list)) sorted = merge_runs(first, first + n, ends, list.size);
  if (sorted == nullptr) sorted = radix_sort(first, first + n, n, range);
  std::size_t distinct = 0;
  for (std::size_t p = 0; p < n; ++p) {
    const bool fresh = p == 0 || sorted[p].key != sorted[p - 1].key;
    const Span& span = list.spans[sorted[p].span];
    if (fresh) {
      out.ids[distinct] = static_cast<std::int64_t>(sorted[p].key + static_cast<std::uint64_t>(list.low));
      if (out.touched != nullptr) out.touched[distinct] = 0;
      ++distinct;
    }
    out.ends[distinct - 1] = static_cast<std::uint32_t>(p + 1);
    out.rows[p] = span.row + sorted[p].row * span.stride;
    if (out.weight_of != nullptr) out.weight_of[p] = span.number;
    if (out.touched != nullptr) out.touched[distinct - 1] += span.touched(sorted[p].row);
  }
  return distinct;
}

/// Handles a range that consists of one sorted span.
inline std::size_t order_single(const Span& span, const Ordered& out) {
  std::memcpy(out.ids, span.ids, span.count * sizeof(std::int64_t));
  RowAddress row = span.row;
  for (std::size_t i = 0; i < span.count; ++i, row += span.stride) {
    out.rows[i] = row;
    out.ends[i] = static_cast<std::uint32_t>(i + 1);
    if (out.weight_of != nullptr) out.weight_of[i] = span.number;
    if (out.touched != nullptr) out.touched[i] = span.touched(i);
  }
  return span.count;
}

/// Sorts a range, and returns the number of distinct ids.
inline std::size_t order_range(const SpanList& list, const Ordered& out) {
  if (list.num_rows == 0) return 0;
  if (list.num_rows >= std::numeric_limits<std::uint32_t>::max())
    throw std::length_error("more than 4294967294 rows to order at once");
  if (list.size == 1 && list.ascending) return order_single(list.spans[0], out);
  return is_dense(list) ? order_dense(list, out) : order_sparse(list, out);
}

/// The rows of one gradient, grouped by id. The object owns the memory for the grouping.
class GroupedRows {
 public:
  /// Groups `count` rows that start at `first` and are `stride` bytes apart. The ids must not change during the call.
  /// Throws std::bad_alloc.
  GroupedRows(const std::int64_t* ids, std::size_t count, RowAddress first, std::size_t stride)
      : memory_(checked_mul(count, sizeof(std::int64_t) + sizeof(RowAddress) + sizeof(std::uint32_t))) {
    if (count == 0) return;
    order_.ids = memory_.as<std::int64_t>();
    order_.rows = reinterpret_cast<RowAddress*>(order_.ids + count);
    order_.ends = reinterpret_cast<std::uint32_t*>(order_.rows + count);
    const Span span{ids, count, first, stride};
    SpanList list{&span, 1, count, false};
    GRADQUORUM_DISPATCH(min_max_ids(ids, count, list.low, list.high));
    size_ = order_range(list, order_);
  }

  std::size_t size() const { return size_; }       ///< Number of distinct ids.
  const Ordered& order() const { return order_; }  ///< Ids, rows and ends.

  /// Returns a task that sums the rows of `count` distinct ids, starting at the `begin`-th. The caller must set the
  /// task's `width` and `out`.
  RowsTask task(std::size_t begin, std::size_t count) const {
    RowsTask task;
    task.num_groups = count;
    task.skipped = begin == 0 ? 0 : order_.ends[begin - 1];
    task.ends = order_.ends + begin;
    task.rows = order_.rows + task.skipped;
    task.num_rows = order_.ends[size_ - 1] - task.skipped;
    return task;
  }

 private:
  Buffer memory_;         ///< The memory that order_ points into.
  Ordered order_;         ///< The sort result, without weights and counts.
  std::size_t size_ = 0;  ///< Number of distinct ids.
};

}  // namespace gradquorum
