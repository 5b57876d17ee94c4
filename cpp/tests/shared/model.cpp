#include "../model.hpp"

#include <algorithm>
#include <tuple>

namespace {

/// One row of one gradient.
struct Source {
  std::int64_t id;
  const Offer* offer;
  std::size_t row;
};

/// Returns all rows, sorted by id. Those with the same id stay in their order of arrival.
std::vector<Source> sorted_sources(const std::vector<Offer>& offers) {
  std::vector<Source> sources;
  for (const Offer& offer : offers)
    for (std::size_t row = 0; row < offer.ids.size(); ++row) sources.push_back({offer.ids[row], &offer, row});
  std::sort(sources.begin(), sources.end(), [](const Source& a, const Source& b) {
    return std::tie(a.id, a.offer, a.row) < std::tie(b.id, b.offer, b.row);
  });
  return sources;
}

/// Sums a column over the rows of one id: first within each gradient, and then over the gradients.
template <class S, class A>
A sum_column(const Source* next, const Source* end, std::size_t width, std::size_t column, bool weighted) {
  const auto element = [=](const Source* source) {
    return gq::widen<S, A>(get<S>(source->offer->values.data(), source->row * width + column));
  };
  A sum{};
  for (bool is_first = true; next != end; is_first = false) {
    const Offer* const offer = next->offer;
    A own = element(next++);
    while (next != end && next->offer == offer) own += element(next++);
    if (weighted) own = own * static_cast<A>(offer->weight);
    sum = is_first ? own : sum + own;  // Adding to zero would lose the sign of -0.
  }
  return sum;
}

template <class S, class A>
Expected model(const gq::Spec& spec, const std::vector<Offer>& offers, std::size_t width) {
  double weights = 0;
  for (const Offer& offer : offers) weights += offer.weight;
  const std::vector<Source> sources = sorted_sources(offers);
  const Source* const end = sources.data() + sources.size();
  Expected out;
  for (const Source* next = sources.data(); next != end;) {
    const Source* const first = next++;
    std::int64_t count = 1;
    for (; next != end && next->id == first->id; ++next) count += next->offer != next[-1].offer;
    out.ids.push_back(first->id);
    out.counts.push_back(count);
    const std::size_t at = out.values.size();
    out.values.resize(at + width * sizeof(S));
    for (std::size_t j = 0; j < width; ++j) {
      A x = sum_column<S, A>(first, next, width, j, spec.reduction == gq::Reduction::mean_by_weight);
      if (spec.reduction == gq::Reduction::mean) x = x / static_cast<A>(count);
      if (spec.reduction == gq::Reduction::mean_by_count) x = x / static_cast<A>(offers.size());
      if (spec.reduction == gq::Reduction::mean_by_weight) x = x / static_cast<A>(weights);
      const S stored = gq::narrow<A, S>(x);
      std::memcpy(&out.values[at + j * sizeof(S)], &stored, sizeof(S));
    }
  }
  return out;
}

/// Writes a random element, which is occasionally a special value. `tame` excludes NaN and infinities.
void random_element(Random& random, gq::DType type, unsigned char* to, bool tame) {
  const std::uint64_t bits = random.bits();
  const bool special = random.one_in(20);
  double value = static_cast<double>(static_cast<std::int64_t>(bits)) / 9.2e18 * (special ? 1e-40 : 3.0);
  if (special && (bits & 7) == 0) value = -0.0;
  if (special && (bits & 7) == 1 && !tame) value = (bits & 8) != 0 ? HUGE_VAL : -HUGE_VAL;
  if (special && (bits & 7) == 2 && !tame) value = std::nan("");
  if (special && (bits & 7) == 3) value = 60000.0;
  switch (type) {
    case gq::DType::f16: { const gq::F16 x = gq::double_to_half(value); std::memcpy(to, &x, 2); break; }
    case gq::DType::bf16: { const gq::BF16 x = gq::double_to_bfloat(value); std::memcpy(to, &x, 2); break; }
    case gq::DType::f32: { const float x = static_cast<float>(value); std::memcpy(to, &x, 4); break; }
    case gq::DType::f64: std::memcpy(to, &value, 8); break;
    case gq::DType::i32: std::memcpy(to, &bits, 4); break;
    case gq::DType::i64: std::memcpy(to, &bits, 8); break;
  }
}

}  // namespace

Expected model_of(const gq::Spec& spec, const std::vector<Offer>& offers, std::size_t width) {
  return gq::with_types(spec.storage, spec.accumulate, [&](auto types) {
    using T = decltype(types);
    return model<typename T::S, typename T::A>(spec, offers, width);
  });
}

bool same_values(gq::DType type, const unsigned char* a, const unsigned char* b, std::size_t count) {
  const std::size_t item = gq::item_bytes(type);
  if (count == 0 || std::memcmp(a, b, count * item) == 0) return true;  // A sanitizer makes each call slow.
  for (std::size_t i = 0; i < count; ++i, a += item, b += item)
    if (std::memcmp(a, b, item) != 0 && !(is_nan(type, a) && is_nan(type, b))) return false;
  return true;
}

void check_merged(const gq::Spec& spec, const gq::Merged& merged, const Expected& expected, std::size_t width) {
  CHECK(merged.num_rows == expected.ids.size());
  const std::size_t row_bytes = width * gq::item_bytes(spec.storage);
  for (std::size_t i = 0; i < merged.num_rows; ++i) {
    CHECK(merged.ids.as<std::int64_t>()[i] == expected.ids[i]);
    CHECK(merged.counts.as<std::int64_t>()[i] == expected.counts[i]);
    const std::size_t at = i * row_bytes;
    CHECK(same_values(spec.storage, merged.values.bytes() + at, expected.values.data() + at, width));
  }
}

Offer random_offer(Random& random, const gq::Spec& spec, std::size_t rows, std::size_t width, IdKind kind, bool tame) {
  Offer offer;
  const bool sparse = kind == IdKind::sparse_raw || kind == IdKind::sparse_ascending;
  const std::uint64_t space = kind == IdKind::few ? 7 : sparse ? (std::uint64_t{1} << 63) : rows * 3 + 1;
  for (std::size_t i = 0; i < rows; ++i) {
    std::uint64_t id = random.below(space);
    if (sparse && random.one_in(2)) id = 0x7ffffffffffffff0ull + random.below(16);
    offer.ids.push_back(static_cast<std::int64_t>(id));
  }
  if (kind == IdKind::ascending || kind == IdKind::sparse_ascending) {
    std::sort(offer.ids.begin(), offer.ids.end());
    offer.ids.erase(std::unique(offer.ids.begin(), offer.ids.end()), offer.ids.end());
  }
  const std::size_t item = gq::item_bytes(spec.storage);
  offer.values.resize(offer.ids.size() * width * item);
  for (std::size_t i = 0; i < offer.ids.size() * width; ++i)
    random_element(random, spec.storage, offer.values.data() + i * item, tame);
  const double weight = static_cast<double>(random.below(1000) + 1) / 97.0;
  offer.weight = spec.reduction == gq::Reduction::mean_by_weight ? round_weight(spec, weight) : 1.0;
  return offer;
}
