/// Element types, reductions, and their valid combinations.
///
/// Gradients have the *storage type*, and sums are computed in the *accumulate type*, which may be wider.
///
/// Invariant: every `Spec` in use has a supported pair of storage and accumulate types.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <new>
#include <stdexcept>

namespace gradquorum {

/// The bits of a float16. No arithmetic is done in this type.
struct F16 {
  std::uint16_t bits;  ///< IEEE binary16 pattern.
};

/// The bits of a bfloat16. No arithmetic is done in this type.
struct BF16 {
  std::uint16_t bits;  ///< The upper half of a binary32 pattern.
};

/// The element type of an array. A complex array is passed as a real array with twice as many columns.
enum class DType : std::uint8_t { f16, bf16, f32, f64, i32, i64 };

/// How a row is normalized after the gradients of one training step have been summed.
enum class Reduction : std::uint8_t {
  sum,            ///< Not divided.
  mean,           ///< Divided by the number of gradients that touched the row.
  mean_by_count,  ///< Divided by the number of gradients in the step.
  mean_by_weight  ///< A weighted mean. The user gives each gradient a scalar weight.
};

/// Returns the size of one element in bytes.
constexpr std::size_t item_bytes(DType type) {
  switch (type) {
    case DType::f16:
    case DType::bf16: return 2;
    case DType::f32:
    case DType::i32: return 4;
    case DType::f64:
    case DType::i64: return 8;
  }
  return 8;
}

/// Returns whether the type is a floating-point type.
constexpr bool is_real(DType type) { return type != DType::i32 && type != DType::i64; }

/// Returns a * b. Throws std::bad_alloc on overflow, because such a size could not be allocated anyway.
inline std::size_t checked_mul(std::size_t a, std::size_t b) {
  std::size_t out = 0;
  if (__builtin_mul_overflow(a, b, &out)) throw std::bad_alloc();
  return out;
}

/// Returns a + b. Throws std::bad_alloc on overflow.
inline std::size_t checked_add(std::size_t a, std::size_t b) {
  std::size_t out = 0;
  if (__builtin_add_overflow(a, b, &out)) throw std::bad_alloc();
  return out;
}

/// The settings for summing the gradients of one parameter. The bindings validate them once, with check().
struct Spec {
  DType storage = DType::f32;             ///< Type of gradients and results.
  DType accumulate = DType::f32;          ///< Type of sums.
  Reduction reduction = Reduction::mean;  ///< How the sums are normalized.
  std::size_t num_threads = 1;            ///< Threads per call, including the caller.

  /// Throws std::invalid_argument unless the two types and the reduction are compatible.
  void check() const {
    bool good = false;
    switch (storage) {
      case DType::f16:
      case DType::bf16:
      case DType::f32: good = accumulate == DType::f32 || accumulate == DType::f64; break;
      case DType::f64: good = accumulate == DType::f64; break;
      case DType::i32:
      case DType::i64: good = accumulate == DType::i64; break;
    }
    if (!good) throw std::invalid_argument("unsupported pair of storage and accumulate types");
    if (!is_real(storage) && reduction != Reduction::sum)
      throw std::invalid_argument("integers can only be summed");
  }
};

/// Estimates the bytes per element of a sum of gradients, as max(storage type's size, accumulate type's size / 2).
///
/// The accumulator uses the estimate to decide when to save memory by replacing the stored gradients with their sum.
inline std::size_t kept_bytes(const Spec& spec) {
  const std::size_t half_sum = item_bytes(spec.accumulate) / 2;
  return item_bytes(spec.storage) > half_sum ? item_bytes(spec.storage) : half_sum;
}

}  // namespace gradquorum
