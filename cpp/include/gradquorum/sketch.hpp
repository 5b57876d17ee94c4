/// Counts the distinct ids in several gradients. The count predicts how many rows the gradients' sum will have.
///
/// Small counts are exact. Large counts are estimated from a HyperLogLog *sketch*, a fixed-size summary of a set of
/// ids. A *block* holds one gradient's sorted ids and rows. Each large block also stores a sketch of its ids.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <utility>

#include "gradquorum/pool.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

/// A per-process hash salt. Without it, an attacker could choose ids that make the estimate far too high or too low.
/// Set it when the module is loaded, before any block exists. Programs that must be deterministic leave it at 0.
inline std::uint64_t hash_salt = 0;

/// Hashes an id. The function is a bijection, and scatters even very regular ids.
inline std::uint64_t hash_id(std::int64_t id, std::uint64_t salt) {
  std::uint64_t hash = static_cast<std::uint64_t>(id) ^ salt;
  hash = (hash ^ (hash >> 32)) * 0x9e3779b97f4a7c15ull;
  hash = (hash ^ (hash >> 32)) * 0xd6e8feb86659fd93ull;
  return hash ^ (hash >> 32);
}

/// A small hash set of ids, with a fixed capacity.
class IdSet {
 public:
  /// The maximum number of ids. A block with more ids than this gets a sketch.
  /// `threshold(n)` is n, except in fuzzing builds, which scale it down.
  static constexpr std::size_t capacity = threshold(2048) - 1;

  /// Throws std::bad_alloc.
  IdSet() : table_(num_slots * sizeof(std::uint64_t)) { std::memset(table_.bytes(), 0, table_.size()); }

  /// Adds ids. Returns false if the capacity is exceeded, after which the set must not be used.
  bool add(const std::int64_t* ids, std::size_t count) {
    std::uint64_t* const table = table_.as<std::uint64_t>();
    const std::uint64_t salt = hash_salt;
    std::size_t size = size_;
    for (std::size_t i = 0; i < count && size <= capacity; ++i) {
      const std::uint64_t key = ~static_cast<std::uint64_t>(ids[i]);
      if (key == 0) {
        size += !std::exchange(has_minus_one_, true);
        continue;
      }
      std::size_t at = hash_id(ids[i], salt) % num_slots;
      // One comparison checks both stop conditions: an empty slot, or the same id.
      while (std::min(table[at], table[at] ^ key) != 0) at = (at + 1) % num_slots;
      size += table[at] == 0;
      table[at] = key;
    }
    size_ = size;
    return size <= capacity;
  }

  /// Returns the number of ids in the set.
  std::size_t size() const { return size_; }

 private:
  static constexpr std::size_t num_slots = 2 * (capacity + 1);

  Buffer table_;  ///< uint64 [num_slots], with open addressing. A slot holds ~id, or 0 if it is empty.
  std::size_t size_ = 0;
  bool has_minus_one_ = false;  ///< Whether the set contains -1. No slot can hold that id, because ~(-1) is 0.
};

/// A HyperLogLog sketch: an array of bytes, called *registers*. The leading bits of an id's hash select a register. The
/// register stores one plus the largest number of trailing zeros among its hashes. The sketch of a union is the
/// element-wise maximum of the registers. The standard error is 1.6 %, and less for few ids. Source: Flajolet, Fusy,
/// Gandouet, Meunier 2007; the estimator is that of Ertl 2017, arXiv:1702.01284.
class IdSketch {
 public:
  /// The minimum number of rows for a block to get a sketch. Smaller blocks have none, to save memory. Their few ids
  /// are hashed again for each estimate.
  static constexpr std::size_t min_rows = IdSet::capacity + 1;

  /// Returns an empty sketch that ids can be added to. Throws std::bad_alloc.
  static IdSketch blank() {
    IdSketch out;
    out.registers_ = Buffer(num_registers);
    std::memset(out.registers_.bytes(), 0, num_registers);
    return out;
  }

  /// Returns the sketch for a block with these ids. It has no registers if the block is small. Throws std::bad_alloc.
  static IdSketch for_block(const std::int64_t* ids, std::size_t count) {
    if (count < min_rows) return {};
    IdSketch out = blank();
    out.add(ids, count);
    return out;
  }

  /// Returns the total size of the registers. It is 0 for a small block; no other method may be called in that case.
  std::size_t num_bytes() const { return registers_.size(); }

  /// Adds ids.
  void add(const std::int64_t* ids, std::size_t count) {
    unsigned char* const registers = registers_.bytes();
    const std::uint64_t salt = hash_salt;
    for (std::size_t i = 0; i < count; ++i) {
      const std::uint64_t hash = hash_id(ids[i], salt);
      const auto place = static_cast<unsigned char>(1 + __builtin_ctzll(hash | std::uint64_t{1} << low_bits));
      registers[hash >> low_bits] = std::max(registers[hash >> low_bits], place);
    }
  }

  /// Merges another sketch into this one.
  void add(const IdSketch& other) {
    unsigned char* const mine = registers_.bytes();
    const unsigned char* const theirs = other.registers_.bytes();
    for (std::size_t i = 0; i < num_registers; ++i) mine[i] = std::max(mine[i], theirs[i]);
  }

  /// Returns the estimated number of distinct ids.
  double estimate() const {
    const unsigned char* const registers = registers_.bytes();
    std::uint64_t sum = 0;  // The sum of 2^-register, in units of 2^-51 so that it cannot overflow.
    std::uint16_t zeros = 0;
    for (std::size_t i = 0; i < num_registers; ++i) sum += (std::uint64_t{1} << 51) >> registers[i];
    for (std::size_t i = 0; i < num_registers; ++i) zeros = static_cast<std::uint16_t>(zeros + (registers[i] == 0));
    if (zeros == num_registers) return 0.0;
    constexpr double m = num_registers;
    constexpr double alpha = 0.7213475204444817;  // 1 / (2 ln 2)
    return alpha * m * m / (m * sigma(zeros / m) + static_cast<double>(sum + 1) * 0x1p-51 - zeros);
  }

 private:
  static constexpr unsigned low_bits = 52;  ///< The number of hash bits below the register index.
  static constexpr std::size_t num_registers = std::size_t{1} << (64 - low_bits);

  /// Returns the estimator's correction term, x + x^2 + 2 x^4 + 4 x^8 + ...
  /// x is the fraction of registers that are 0, and must be below 1.
  static double sigma(double x) {
    double sum = x;
    for (double factor = 1.0; x > 1e-9; factor *= 2.0) {
      x *= x;
      sum += factor * x;
    }
    return sum;
  }

  Buffer registers_;  ///< uint8 [num_registers], or nothing.
};

}  // namespace gradquorum
