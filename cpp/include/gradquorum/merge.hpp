/// Merges sparse gradients by summing the rows that have the same id. Only the ids are sorted. The rows, which are much
/// larger, are read once and never moved by the sort.
///
/// The input is a list of blocks. A *block* holds the sorted ids and the rows of one gradient, or of the sum of
/// several. The ids of all blocks are partitioned into *ranges*. A *span* is the rows of one block within one range.
///
/// Phase one sorts the ids of each range, with one thread per range. It records the address of each row, but reads no
/// rows. Phase two *gathers*: for each id, it reads the input rows in block order, and writes their sum once. There are
/// two special cases:
///
/// - *Thin* rows are hardly larger than a pointer, so phase one may sum them instead of recording their addresses.
/// - The sort results of all ranges may not fit in the caches. Phase one then only counts the distinct ids, and phase
///   two sorts each range right before gathering it.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "gradquorum/block.hpp"
#include "gradquorum/partition.hpp"
#include "gradquorum/sort.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

/// The options of a merge.
struct MergeOptions {
  std::size_t width = 0;           ///< Elements per row.
  Denominator denominator;         ///< The divisor of the sums.
  DType result = DType::f32;       ///< The result's dtype: that of the gradients, or that of the sums.
  bool weighted = false;           ///< Multiplies each row by Block::weight, for a weighted mean.
  bool consume = false;            ///< Frees the blocks' values during the merge. The blocks must own their values.
  std::size_t stream_from_bytes = stream_bytes;  ///< The minimum result size for non-temporal stores.
};

/// The result of a merge. Ids ascend without repeats.
struct Merged {
  std::size_t num_rows = 0;  ///< Number of ids.
  Buffer ids;                ///< int64 [num_rows].
  Buffer values;             ///< Result type [num_rows, width].
  Buffer counts;             ///< int64 [num_rows], gradients that touched the row.
};

/// The maximum size in bytes of a thin row, after conversion to the type of the sums.
inline constexpr std::size_t thin_bytes = 16;

/// Scratch memory for sorting ids and row addresses. Each range uses the slice that corresponds to its rows.
class Scratch {
 public:
  /// Allocates the arrays of a sort. Throws std::bad_alloc.
  /// `place_bytes`, a multiple of 8, is the room for each row's address, or for a sum if the rows are thin.
  /// `counted` adds room for the number of gradients that touched each id. `weighted` adds room for the index of each
  /// row's block, which is used to look up the block's weight.
  Scratch(std::size_t num_rows, std::size_t place_bytes, bool counted, bool weighted)
      : place_size_(place_bytes / sizeof(RowAddress)),
        memory_(Buffer::scratch(checked_mul(num_rows, place_bytes + sizeof(std::int64_t) * (counted ? 2 : 1) +
                                                          sizeof(std::uint32_t) * (weighted ? 2 : 1)))) {
    all_.ids = memory_.as<std::int64_t>();
    if (counted) all_.touched = all_.ids + num_rows;
    all_.rows = reinterpret_cast<RowAddress*>(all_.ids + num_rows * (counted ? 2 : 1));
    all_.ends = reinterpret_cast<std::uint32_t*>(all_.rows + num_rows * place_size_);
    if (weighted) all_.weight_of = all_.ends + num_rows;
  }

  /// Returns the slice that starts after `num_rows` rows.
  Ordered after(std::size_t num_rows) const {
    Ordered part = all_;
    part.ids += num_rows;
    part.rows += num_rows * place_size_;
    part.ends += num_rows;
    if (part.weight_of != nullptr) part.weight_of += num_rows;
    if (part.touched != nullptr) part.touched += num_rows;
    return part;
  }

 private:
  std::size_t place_size_;  ///< The space reserved per row, in units of RowAddress.
  Buffer memory_;           ///< The memory that all_ points into.
  Ordered all_;             ///< The arrays, starting at the first row.
};

/// One merge, with the state that is kept between its two phases.
/// A *group* is all rows with the same id. A *piece* is a run of groups that one thread sums in phase two.
class Merger {
 public:
  /// Prepares the merge. Throws std::bad_alloc.
  Merger(const Spec& spec, const Partition& partition, const MergeOptions& options)
      : spec_(spec),
        partition_(partition),
        options_(options),
        row_bytes_(checked_mul(options.width, item_bytes(options.result))),
        sum_bytes_(checked_mul(options.width, item_bytes(spec.accumulate))),
        thin_(options.width != 0 && sum_bytes_ <= thin_bytes),
        scratch_(scratch_for(partition.num_rows())) {
    ranges_ = Buffer(checked_mul(partition.num_ranges(), sizeof(Range)));
    if (options.consume) left_ = Buffer(checked_mul(partition.num_ranges(), sizeof(std::atomic<std::size_t>)));
    if (options.weighted) {
      weights_ = Buffer(checked_mul(partition.num_spans(), sizeof(double)));
      for (std::size_t b = 0; b < partition.num_spans(); ++b)
        weights_.as<double>()[b] = partition.span(b).weight;
    }
  }

  /// Runs both phases, and returns the result.
  Merged run() {
    Merged out;
    const std::size_t num_ranges = partition_.num_ranges();
    const std::size_t n = partition_.num_rows();
    ThreadPool::run(n >= 2 * range_rows ? spec_.num_threads : 1, num_ranges, [&](std::size_t r) { order(r); });
    std::size_t num_pieces = 0;
    const std::size_t groups = piece_groups();
    for (std::size_t r = 0; r < num_ranges; ++r) {
      Range& range = ranges_.as<Range>()[r];
      range.first_row = out.num_rows;
      range.first_piece = num_pieces;
      out.num_rows += range.distinct;
      num_pieces += range.state == State::counted ? 1 : (range.distinct + groups - 1) / groups;
      if (options_.consume) new (left_.as<std::atomic<std::size_t>>() + r) std::atomic(num_pieces - range.first_piece);
    }
    out.ids = Buffer(checked_mul(out.num_rows, sizeof(std::int64_t)));
    out.counts = Buffer(checked_mul(out.num_rows, sizeof(std::int64_t)));
    out.values = Buffer(checked_mul(out.num_rows, row_bytes_));
    stream_ = row_bytes_ % 32 == 0 && out.values.size() >= options_.stream_from_bytes;
    const bool spread = n * std::max(row_bytes_, sizeof(std::int64_t)) >= spread_bytes;
    ThreadPool::run(spread ? spec_.num_threads : 1, num_pieces, [&](std::size_t i) {
      const std::size_t r = range_with_piece(i);
      const Range& range = ranges_.as<Range>()[r];
      if (range.state == State::counted) return order_and_gather(r, out);
      const std::size_t begin = (i - range.first_piece) * groups;
      gather(range, part(r), begin, std::min(groups, range.distinct - begin), out);
      // Give the input pages of finished ranges back to the OS, to make up for the result's memory. Reusing these pages
      // later costs page faults. There are two cases:
      // - Each block holds one gradient. Give back only about as much memory as the result needs.
      // - Some blocks hold sums of gradients (`partition_.counted()`). Give back the pages of those blocks only, but in
      //   every range. Such blocks tend to use huge pages, which need few faults.
      const bool may_discard = options_.consume && (partition_.counted() || partition_.rows_before(r) < out.num_rows);
      if (may_discard && left_.as<std::atomic<std::size_t>>()[r].fetch_sub(1) == 1) partition_.discard(r);
    });
    return out;
  }

 private:
  /// The state of a range after phase one.
  enum class State {
    counted,  ///< Only its distinct ids are counted. The whole range is one piece.
    ordered,  ///< The addresses of its rows are sorted.
    summed,   ///< Its thin rows are summed. The sums are stored in place of the addresses.
  };

  /// The result of phase one for a range.
  struct Range {
    std::size_t distinct;     ///< Number of distinct ids.
    std::size_t first_row;    ///< Number of result rows in earlier ranges.
    std::size_t first_piece;  ///< Number of pieces in earlier ranges.
    State state;              ///< How far phase one got.
  };

  /// Returns the number of groups per piece.
  std::size_t piece_groups() const {
    return std::max<std::size_t>(16, piece_bytes / (row_bytes_ + 2 * sizeof(std::int64_t)));
  }

  /// Returns the prefetch mode. Prefetching in bursts of several rows pays off if the rows are short and not cached,
  /// and come from more blocks than the hardware prefetcher can track.
  Fetch what_to_fetch() const {
    const std::size_t bytes = partition_.num_rows() * row_bytes_;
    if (bytes < fetch_bytes) return Fetch::nothing;
    const bool short_rows = row_bytes_ >= 128 && row_bytes_ < burst_bytes;  // Tiny rows are not memory-bound.
    return short_rows && bytes >= cache_bytes && partition_.num_spans() >= threshold(32) ? Fetch::bursts : Fetch::rows;
  }

  /// Returns whether to postpone sorting to phase two. That pays off if there are many ranges per thread, and the spans
  /// are long enough that visiting them twice is cheap.
  bool orders_late() const {
    // Sorting may throw bad_alloc. With `consume`, phase two frees the input, so a failure there would lose gradients.
    if (options_.consume) return false;
    return partition_.num_spans() <= 256 &&
           partition_.num_ranges() / threshold(8) >= std::max<std::size_t>(4, spec_.num_threads);
  }

  /// Allocates scratch memory for sorting `num_rows` rows, or for summing them if they are thin.
  Scratch scratch_for(std::size_t num_rows) const {
    const std::size_t place_bytes = thin_ && sum_bytes_ > 8 ? thin_bytes : 8;
    return Scratch(num_rows, place_bytes, partition_.counted(), options_.weighted);
  }

  /// Returns the scratch memory that holds a range's state between the phases.
  Ordered part(std::size_t r) const { return scratch_.after(partition_.rows_before(r)); }

  /// Runs phase one, which finds the distinct ids of a range.
  void order(std::size_t r) {
    const Buffer memory(partition_.num_spans() * sizeof(Span));
    const SpanList list = partition_.range(r, memory.as<Span>());
    Range& range = ranges_.as<Range>()[r];
    const bool dense = list.num_rows != 0 && list.num_rows < 0x7fffffffu && is_dense(list);
    if (dense && thin_) {
      range.state = State::summed;
      with_types(spec_.storage, spec_.accumulate, [&](auto types) {
        using T = decltype(types);
        using A = typename T::A;
        range.distinct = add_thin<typename T::S, A>(list, part(r), reinterpret_cast<A*>(part(r).rows));
      });
    } else if (dense && orders_late()) {
      range.state = State::counted;
      range.distinct = RangeBitmap(list).size();
    } else {
      range.state = State::ordered;
      range.distinct = order_range(list, part(r));
    }
  }

  /// Sums a range's thin rows, using a bitmap of its ids instead of a sort. Returns the number of distinct ids.
  template <class S, class A>
  std::size_t add_thin(const SpanList& list, const Ordered& out, A* sums) const {
    const RangeBitmap map(list);
    std::size_t longest = 0;
    for (std::size_t s = 0; s < list.size; ++s) longest = std::max(longest, list.spans[s].count);
    const Buffer ranks = Buffer::scratch(longest * sizeof(std::uint32_t));
    const std::size_t distinct = map.size();
    std::memset(out.ends, 0, distinct * sizeof(std::uint32_t));
    if (out.touched != nullptr) std::memset(out.touched, 0, distinct * sizeof(std::int64_t));
    const A neutral = std::is_floating_point_v<A> ? static_cast<A>(-0.0) : A{};  // x + -0 is x, even for x = -0.
    std::fill(sums, sums + distinct * options_.width, neutral);
    std::uint32_t* const rank = ranks.as<std::uint32_t>();
    for (std::size_t s = 0; s < list.size; ++s) {
      const Span& span = list.spans[s];
      map.rank(span, rank, out);
      if (out.touched != nullptr) add_touched(span, rank, out.touched);
      const unsigned char* const from = reinterpret_cast<const unsigned char*>(span.row & ~accumulated_tag);
      if ((span.row & accumulated_tag) != 0) scatter<A, A>(from, rank, span, sums);
      else scatter<S, A>(from, rank, span, sums);
    }
    return distinct;
  }

  /// Adds row `i` of a span to sum number `rank[i]`. `S` is the type of the rows, and `A` is the type of the sums.
  template <class S, class A>
  void scatter(const unsigned char* from, const std::uint32_t* rank, const Span& span, A* sums) const {
    const std::size_t width = options_.width;
    if constexpr (std::is_floating_point_v<A>) {
      if (options_.weighted) {
        const A weight = static_cast<A>(span.weight);
        GRADQUORUM_DISPATCH(scatter_rows<S, A, true>(from, rank, span.count, width, weight, sums));
        return;
      }
    }
    GRADQUORUM_DISPATCH(scatter_rows<S, A, false>(from, rank, span.count, width, A{}, sums));
  }

  /// Returns the range that contains a piece.
  std::size_t range_with_piece(std::size_t piece) const {
    const Range* const ranges = ranges_.as<Range>();
    const Range* const next = std::upper_bound(ranges, ranges + partition_.num_ranges(), piece,
                                               [](std::size_t p, const Range& range) { return p < range.first_piece; });
    return static_cast<std::size_t>(next - ranges) - 1;
  }

  /// Runs phase two for a range that was only counted. Throws std::bad_alloc.
  void order_and_gather(std::size_t r, Merged& out) const {
    const Buffer memory(partition_.num_spans() * sizeof(Span));
    const SpanList list = partition_.range(r, memory.as<Span>());
    // Request the same size for most ranges, so that the allocator returns the buffer that this thread just freed.
    const Scratch scratch = scratch_for(std::max(list.num_rows, 2 * range_rows));
    const Ordered order = scratch.after(0);
    gather(ranges_.as<Range>()[r], order, 0, order_range(list, order), out);
  }

  /// Runs phase two for `size` groups of a range, starting at `begin`. Never throws.
  void gather(const Range& range, const Ordered& order, std::size_t begin, std::size_t size, Merged& out) const {
    const bool summed = range.state == State::summed;
    const std::size_t row = range.first_row + begin;
    std::memcpy(out.ids.as<std::int64_t>() + row, order.ids + begin, size * sizeof(std::int64_t));
    std::int64_t* const counts = out.counts.as<std::int64_t>() + row;
    const std::uint32_t* const ends = order.ends + begin;
    const std::uint32_t first = begin == 0 || summed ? 0 : ends[-1];
    if (order.touched != nullptr) {
      std::memcpy(counts, order.touched + begin, size * sizeof(std::int64_t));
    } else if (summed) {
      for (std::size_t i = 0; i < size; ++i) counts[i] = ends[i];
    } else {
      counts[0] = ends[0] - first;
      for (std::size_t i = 1; i < size; ++i) counts[i] = ends[i] - ends[i - 1];
    }
    RowsTask task;
    task.num_groups = size;
    task.touched = order.touched != nullptr ? order.touched + begin : nullptr;
    task.denominator = options_.denominator;
    task.width = options_.width;
    task.out = out.values.bytes() + row * row_bytes_;
    task.fetch = what_to_fetch();
    task.stream = stream_;
    const bool keep = options_.result == spec_.accumulate;
    if (!summed) {
      task.ends = ends;
      task.skipped = first;
      task.rows = order.rows + first;
      task.num_rows = order.ends[range.distinct - 1] - first;
      if (options_.weighted) {
        task.weight_of = order.weight_of + first;
        task.weights = weights_.as<double>();
      }
    }
    if (options_.width == 0) return;
    with_types(spec_.storage, spec_.accumulate, [&](auto types) {
      using S = typename decltype(types)::S;
      using A = typename decltype(types)::A;
      if (!summed) return sum_rows<S, A>(task, keep);
      const A* const from = reinterpret_cast<const A*>(order.rows) + begin * options_.width;
      if (keep) return GRADQUORUM_DISPATCH(finish_thin<A, A>(task, from, ends));
      return GRADQUORUM_DISPATCH(finish_thin<A, S>(task, from, ends));
    });
  }

  const Spec& spec_;             ///< Types and threads.
  const Partition& partition_;   ///< The blocks, partitioned into ranges.
  const MergeOptions options_;   ///< The caller's options.
  const std::size_t row_bytes_;  ///< Bytes of a result row.
  const std::size_t sum_bytes_;  ///< Bytes of a row of sums.
  const bool thin_;              ///< Whether the rows are thin.
  const Scratch scratch_;        ///< Sized for all rows. Ranges in State::counted do not use it.
  bool stream_ = false;          ///< Whether the result is written with non-temporal stores.
  Buffer weights_;               ///< double, one for each block that has rows.
  Buffer ranges_;                ///< Range [num_ranges]. Each is written by the thread that sorts that range.
  Buffer left_;                  ///< std::atomic<size_t>: the unfinished pieces of each range, with `consume` only.
};

/// Merges blocks. Throws std::bad_alloc or std::invalid_argument, and then leaves the blocks unchanged.
inline Merged merge_blocks(const Spec& spec, const Block* const* blocks, std::size_t num_blocks,
                           const MergeOptions& options) {
  const Partition partition(spec, blocks, num_blocks, options.width);
  if (partition.num_rows() == 0) return Merged{};
  return Merger(spec, partition, options).run();
}

}  // namespace gradquorum
