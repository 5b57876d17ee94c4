/// The layout of a gradient in shared memory: first its ids, then its values at the next multiple of 64 bytes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#include "gradquorum/block.hpp"
#include "gradquorum/copy.hpp"
#include "gradquorum/dtype.hpp"
#include "gradquorum/pool.hpp"
#include "gradquorum/threshold.hpp"

namespace gradquorum {

inline constexpr std::size_t packed_alignment = 64;
/// The minimum size at which values are written with non-temporal stores, which bypass the cache. The memory's last
/// reader was another process, so a normal store might first have to fetch each cache line from another core.
/// `threshold` returns its argument, except in fuzzing builds.
inline constexpr std::size_t packed_stream_bytes = threshold(1 << 19);

/// Returns the byte offset of the values for `num_rows` rows. Throws std::bad_alloc on overflow.
inline std::size_t packed_values_at(std::size_t num_rows) {
  const std::size_t bytes = checked_mul(num_rows, sizeof(std::int64_t));
  return checked_add(bytes, packed_alignment - 1) / packed_alignment * packed_alignment;
}

/// Returns the number of bytes that `pack` writes. A block holds one gradient's sorted ids and their rows of values.
/// Packing does not change the dtype.
inline std::size_t packed_bytes(const Block& block) {
  return packed_values_at(block.num_rows) + block.num_rows * block.width * item_bytes(block.dtype);
}

/// Writes a block to `to`, which must have room for packed_bytes(block). `spec` gives the number of threads.
inline void pack(const Spec& spec, const Block& block, unsigned char* to) {
  if (block.num_rows == 0) return;
  std::memcpy(to, block.ids.bytes(), block.num_rows * sizeof(std::int64_t));
  const std::size_t begin = packed_values_at(block.num_rows);
  const std::size_t bytes = packed_bytes(block) - begin;
  if (bytes != 0) copy_values(spec, block.values, to + begin, bytes, false, [] {}, bytes >= packed_stream_bytes);
}

/// Makes `gradient` a view of the packed gradient in `memory`. `num_rows` must be positive. If the rows do not fit in
/// `size` bytes, returns false and leaves `gradient` unchanged.
inline bool unpack(const unsigned char* memory, std::size_t size, std::size_t num_rows, std::size_t row_bytes,
                   Gradient& gradient) {
  if (num_rows > size / sizeof(std::int64_t)) return false;
  const std::size_t begin = packed_values_at(num_rows);
  if (begin > size || (row_bytes != 0 && num_rows > (size - begin) / row_bytes)) return false;
  gradient.ids = reinterpret_cast<const std::int64_t*>(memory);
  gradient.values = memory + begin;
  gradient.num_rows = num_rows;
  return true;
}

}  // namespace gradquorum
