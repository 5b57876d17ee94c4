/// The simple reference model that the C++ engine is compared with. It adds one element at a time.
#pragma once

#include <cmath>
#include <cstring>
#include <memory>
#include <vector>

#include "check.hpp"
#include "shared/dense.hpp"
#include "shared/sparse.hpp"

namespace gq = gradquorum;

/// A gradient as a caller submits it.
struct Offer {
  std::vector<std::int64_t> ids;
  std::vector<unsigned char> values;  // The raw bytes of the rows.
  double weight = 1.0;
};

/// The expected result of a merge.
struct Expected {
  std::vector<std::int64_t> ids;
  std::vector<unsigned char> values;
  std::vector<std::int64_t> counts;
};

template <class T>
T get(const unsigned char* from, std::size_t at) {
  T value;
  std::memcpy(&value, from + at * sizeof(T), sizeof(T));
  return value;
}

/// Returns whether the element at `at` is NaN.
inline bool is_nan(gq::DType type, const unsigned char* at) {
  switch (type) {
    case gq::DType::f16: return std::isnan(gq::half_to_float(get<gq::F16>(at, 0)));
    case gq::DType::bf16: return std::isnan(gq::bfloat_to_float(get<gq::BF16>(at, 0)));
    case gq::DType::f32: return std::isnan(get<float>(at, 0));
    case gq::DType::f64: return std::isnan(get<double>(at, 0));
    default: return false;
  }
}

/// Returns whether two arrays are bitwise identical, with all NaNs treated as equal.
bool same_values(gq::DType type, const unsigned char* a, const unsigned char* b, std::size_t count);

/// Compares a merge with the model.
void check_merged(const gq::Spec& spec, const gq::Merged& merged, const Expected& expected, std::size_t width);

/// How ids are drawn.
enum class IdKind { ascending, raw, sparse_raw, sparse_ascending, few };

/// Rounds a weight to the dtype of the sums, as the engine expects.
inline double round_weight(const gq::Spec& spec, double weight) {
  return spec.accumulate == gq::DType::f32 ? static_cast<double>(static_cast<float>(weight)) : weight;
}

/// Returns a random gradient. `tame` excludes NaN and infinities.
Offer random_offer(Random& random, const gq::Spec& spec, std::size_t rows, std::size_t width, IdKind kind,
                   bool tame = false);

/// Builds a block, the engine's coalesced form of a gradient. With `zero_copy`, the block may borrow the values.
inline gq::Block block_of(const gq::Spec& spec, const Offer& offer, std::size_t width, bool zero_copy,
                          bool check = false) {
  gq::Gradient gradient;
  gradient.ids = offer.ids.data();
  gradient.values = offer.values.data();
  gradient.num_rows = offer.ids.size();
  gradient.width = width;
  gradient.weight = offer.weight;
  gradient.check_finite = check;
  if (zero_copy) gradient.keep_alive = std::make_shared<int>(0);
  return once::make_block(spec, gradient);
}

/// Runs the model with the types of `spec`.
Expected model_of(const gq::Spec& spec, const std::vector<Offer>& offers, std::size_t width);

inline const gq::Spec all_specs[] = {
    {gq::DType::f16, gq::DType::f32, gq::Reduction::mean, 1},
    {gq::DType::f16, gq::DType::f64, gq::Reduction::mean, 1},
    {gq::DType::bf16, gq::DType::f32, gq::Reduction::mean, 1},
    {gq::DType::bf16, gq::DType::f64, gq::Reduction::mean, 1},
    {gq::DType::f32, gq::DType::f32, gq::Reduction::mean, 1},
    {gq::DType::f32, gq::DType::f64, gq::Reduction::mean, 1},
    {gq::DType::f64, gq::DType::f64, gq::Reduction::mean, 1},
    {gq::DType::i32, gq::DType::i64, gq::Reduction::sum, 1},
    {gq::DType::i64, gq::DType::i64, gq::Reduction::sum, 1}};
