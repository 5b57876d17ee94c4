/// Decodes a fuzzer's bytes into small logs of gradients, and compares results with the unit tests' reference model.
///
/// An `Offer` is a gradient as a caller submits it. A *block* is that gradient with its ids sorted and duplicates
/// summed, and a *log* is a list of blocks.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <iterator>
#include <limits>
#include <memory>
#include <utility>
#include <vector>

#include "model.hpp"

/// Reads a fuzzer's bytes, and returns zeros once they are exhausted.
class Bytes {
 public:
  Bytes(const std::uint8_t* data, std::size_t size) : at_(data), end_(data + size) {}
  bool empty() const { return at_ == end_; }
  /// Returns a value below `n`, which must be at most 256.
  std::size_t below(std::size_t n) { return at_ == end_ ? 0 : *at_++ % n; }
  bool flag() { return below(2) != 0; }
  /// Returns a value of type T with arbitrary bits.
  template <class T>
  T take() {
    unsigned char bits[sizeof(T)] = {};
    const std::size_t size = std::min<std::size_t>(sizeof(T), static_cast<std::size_t>(end_ - at_));
    if (size != 0) std::memcpy(bits, at_, size);
    at_ += size;
    T value;
    std::memcpy(&value, bits, sizeof(T));
    return value;
  }

 private:
  const std::uint8_t* at_;
  const std::uint8_t* end_;
};

/// Decodes a supported combination of dtypes and reduction.
inline gq::Spec decode_spec(Bytes& bytes) {
  gq::Spec spec = all_specs[bytes.below(std::size(all_specs))];
  if (gq::is_real(spec.storage)) spec.reduction = static_cast<gq::Reduction>(bytes.below(4));
  spec.num_threads = 1 + bytes.below(3);
  gq::InstructionSet::allow_wide(bytes.flag());
  return spec;
}

/// Decodes an id. Depending on `kind`, it is small, large, near the limits of int64, or arbitrary.
inline std::int64_t decode_id(Bytes& bytes, std::size_t kind) {
  using Limits = std::numeric_limits<std::int64_t>;
  const auto small = static_cast<std::int64_t>(bytes.below(256));
  switch (kind) {
    case 0: return small;
    case 1: return small * 0x0101010101;
    case 2: return Limits::max() - small;
    case 3: return Limits::min() + small;
    case 4: return small - 128;
    default: return bytes.take<std::int64_t>();
  }
}

inline constexpr std::size_t fuzz_widths[] = {0, 1, 2, 3, 4, 5, 7, 8, 9, 16, 17, 32, 33, 64, 265};

/// Expands a few bytes into `count` ids. They form one to four dense or sparse clusters, which may be far apart.
inline std::vector<std::int64_t> decode_many_ids(Bytes& bytes, std::size_t kind, std::size_t count) {
  std::vector<std::uint64_t> firsts(1 + bytes.below(4));
  for (std::uint64_t& first : firsts) first = static_cast<std::uint64_t>(decode_id(bytes, kind));
  const std::uint64_t spread = std::uint64_t{256} >> bytes.below(9) << 8 * bytes.below(4);
  Random random(bytes.below(256));
  std::vector<std::int64_t> ids(count);
  for (std::int64_t& id : ids) {
    const std::uint64_t first = firsts[random.below(firsts.size())];
    id = static_cast<std::int64_t>(first + random.below(spread));
  }
  return ids;
}

/// Decodes one gradient with rows of this width. Its values have arbitrary bits, including NaN, infinities and
/// subnormals.
inline Offer decode_offer(Bytes& bytes, const gq::Spec& spec, std::size_t width) {
  Offer offer;
  const std::size_t kind = bytes.below(6);
  const std::size_t order = bytes.below(3);
  const std::size_t rows = bytes.below(16);
  if (width <= 64 && bytes.below(3) == 0) offer.ids = decode_many_ids(bytes, kind, 16 * rows);
  else std::generate_n(std::back_inserter(offer.ids), rows, [&] { return decode_id(bytes, kind); });
  if (order != 0) {
    std::sort(offer.ids.begin(), offer.ids.end());
    offer.ids.erase(std::unique(offer.ids.begin(), offer.ids.end()), offer.ids.end());
  }
  const std::size_t size = offer.ids.size() * width * gq::item_bytes(spec.storage);
  offer.values.resize(size);
  std::uint64_t bits = 0;
  for (std::size_t i = 0; i < size; ++i) {
    if (i % 8 == 0) bits = bytes.empty() ? bits * 6364136223846793005u + 1442695040888963407u : bytes.take<std::uint64_t>();
    offer.values[i] = static_cast<unsigned char>(bits >> (i % 8 * 8));
  }
  if (spec.reduction == gq::Reduction::mean_by_weight) {
    const double weight = round_weight(spec, std::abs(static_cast<double>(bytes.take<float>())));
    offer.weight = weight > 0 && std::isfinite(weight) ? weight : 0.5;
  }
  return offer;
}

/// A small log whose blocks own or borrow their values.
struct FuzzLog {
  gq::Spec spec;
  std::size_t width = 0;
  std::vector<Offer> offers;
  std::vector<gq::Block> blocks;

  explicit FuzzLog(Bytes& bytes) : spec(decode_spec(bytes)), width(fuzz_widths[bytes.below(std::size(fuzz_widths))]) {
    const std::size_t num = 1 + bytes.below(6);
    for (std::size_t i = 0; i < num; ++i) offers.push_back(decode_offer(bytes, spec, width));
    for (const Offer& offer : offers) blocks.push_back(block_of(spec, offer, width, bytes.flag()));
  }

  /// Returns pointers to the blocks, as merge_log expects them.
  std::vector<const gq::Block*> log() const {
    std::vector<const gq::Block*> out;
    for (const gq::Block& block : blocks) out.push_back(&block);
    return out;
  }

  /// Merges the log, counts its ids, and compares with the model. After `consume`, the log cannot be used again.
  void check(bool consume = false) const {
    const std::vector<const gq::Block*> all = log();
    const Expected expected = model_of(spec, offers, width);
    const std::size_t distinct = gq::distinct_rows(all.data(), all.size());
    if (expected.ids.size() <= gq::IdSet::capacity) CHECK(distinct == expected.ids.size());
    const auto count = static_cast<std::int64_t>(offers.size());
    check_merged(spec, once::merge_log(spec, all.data(), all.size(), width, count, consume), expected, width);
  }

  /// Replaces the first `prefix` blocks with one block that holds their sum.
  void compact(std::size_t prefix) {
    const std::vector<const gq::Block*> all = log();
    gq::Block merged = once::compact_log(spec, all.data(), prefix);
    CHECK(merged.compacted && !merged.is_zero_copy());
    if (prefix % 2 == 0) merged.core = ~std::size_t{0};  // Pretend that another CPU core merged it.
    blocks.erase(blocks.begin(), blocks.begin() + static_cast<std::ptrdiff_t>(prefix));
    blocks.insert(blocks.begin(), std::move(merged));
  }
};

/// Checks that no buffer is live between inputs. Also disables caching, so that ASan detects any use after free.
inline void check_pool() {
  gq::MemoryPool::instance().set_cap(0);
  CHECK(gq::MemoryPool::instance().stats().live_buffers == 0);
}
