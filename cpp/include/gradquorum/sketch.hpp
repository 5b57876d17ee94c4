/// How many distinct ids a log holds: few are counted, many estimated from sketches that each block makes once.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <utility>

#include "gradquorum/pool.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

/// Makes each process hash differently: else somebody could choose a few ids that look like many, or many that look like
/// a few. To be set when the core is loaded, before there are any blocks; 0 for programs that must do the same each time.
inline std::uint64_t hash_salt = 0;

/// A bijection that spreads ids, however regular.
inline std::uint64_t hash_id(std::int64_t id, std::uint64_t salt) {
  std::uint64_t hash = static_cast<std::uint64_t>(id) ^ salt;
  hash = (hash ^ (hash >> 32)) * 0x9e3779b97f4a7c15ull;
  hash = (hash ^ (hash >> 32)) * 0xd6e8feb86659fd93ull;
  return hash ^ (hash >> 32);
}

/// A set of few ids.
class IdSet {
 public:
  /// Most ids that it holds: those of the largest block without a sketch.
  static constexpr std::size_t capacity = threshold(2048) - 1;

  /// Throws std::bad_alloc.
  IdSet() : table_(num_places * sizeof(std::uint64_t)) { std::memset(table_.bytes(), 0, table_.size()); }

  /// Takes ids in; false if they have become too many, and it is of no more use.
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
      std::size_t at = hash_id(ids[i], salt) % num_places;
      // One comparison for both ends of the search: a free place, or the same id.
      while (std::min(table[at], table[at] ^ key) != 0) at = (at + 1) % num_places;
      size += table[at] == 0;
      table[at] = key;
    }
    size_ = size;
    return size <= capacity;
  }

  /// How many it holds.
  std::size_t size() const { return size_; }

 private:
  static constexpr std::size_t num_places = 2 * (capacity + 1);

  Buffer table_;  ///< uint64 [num_places], open addressing: the complement of an id, or 0.
  std::size_t size_ = 0;
  bool has_minus_one_ = false;  ///< The id whose complement looks like a free place.
};

/// A HyperLogLog: the leading bits of a hash choose a register, which keeps the highest place of a lowest set bit.
/// The sketch of a union is the maximum of the registers. The standard error is 1.6 %, and less for few ids.
/// Source: Flajolet, Fusy, Gandouet, Meunier 2007; the estimator is that of Ertl 2017, arXiv:1702.01284.
class IdSketch {
 public:
  /// Blocks of fewer rows have no sketch: it would take too much beside them, and their ids are soon hashed again.
  static constexpr std::size_t from_rows = IdSet::capacity + 1;

  /// The sketch of no ids, to add some to. Throws std::bad_alloc.
  static IdSketch blank() {
    IdSketch out;
    out.registers_ = Buffer(num_registers);
    std::memset(out.registers_.bytes(), 0, num_registers);
    return out;
  }

  /// What a block with these ids keeps: one without registers if they are few. Throws std::bad_alloc.
  static IdSketch for_block(const std::int64_t* ids, std::size_t count) {
    if (count < from_rows) return {};
    IdSketch out = blank();
    out.add(ids, count);
    return out;
  }

  /// Its memory. If there is none, nothing else may be called.
  std::size_t num_bytes() const { return registers_.size(); }

  /// Takes ids in.
  void add(const std::int64_t* ids, std::size_t count) {
    unsigned char* const registers = registers_.bytes();
    const std::uint64_t salt = hash_salt;
    for (std::size_t i = 0; i < count; ++i) {
      const std::uint64_t hash = hash_id(ids[i], salt);
      const auto place = static_cast<unsigned char>(1 + __builtin_ctzll(hash | std::uint64_t{1} << low_bits));
      registers[hash >> low_bits] = std::max(registers[hash >> low_bits], place);
    }
  }

  /// Takes the ids of another one in.
  void add(const IdSketch& other) {
    unsigned char* const mine = registers_.bytes();
    const unsigned char* const theirs = other.registers_.bytes();
    for (std::size_t i = 0; i < num_registers; ++i) mine[i] = std::max(mine[i], theirs[i]);
  }

  /// About how many distinct ids it has taken in.
  double estimate() const {
    const unsigned char* const registers = registers_.bytes();
    std::uint64_t sum = 0;  // Of 2^-register, in units of 2^-51: all of them together fit.
    std::uint16_t zeros = 0;
    for (std::size_t i = 0; i < num_registers; ++i) sum += (std::uint64_t{1} << 51) >> registers[i];
    for (std::size_t i = 0; i < num_registers; ++i) zeros = static_cast<std::uint16_t>(zeros + (registers[i] == 0));
    if (zeros == num_registers) return 0.0;
    constexpr double m = num_registers;
    constexpr double alpha = 0.7213475204444817;  // 1 / (2 ln 2)
    return alpha * m * m / (m * sigma(zeros / m) + static_cast<double>(sum + 1) * 0x1p-51 - zeros);
  }

 private:
  static constexpr unsigned low_bits = 52;  ///< Of a hash, below those that choose the register.
  static constexpr std::size_t num_registers = std::size_t{1} << (64 - low_bits);

  /// What stands for the registers that are still 0, whose share is x < 1: x + x^2 + 2 x^4 + 4 x^8 + ...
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
