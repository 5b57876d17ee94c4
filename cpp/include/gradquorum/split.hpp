/// Splits a sparse gradient by id into parts, and copies each part into its own buffer. For example, if a table is
/// spread over several processes, each process gets one part.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <vector>

#include "gradquorum/packed.hpp"
#include "gradquorum/pool.hpp"

namespace gradquorum {

/// Maps an id to a part, either by hash or by range.
class PartOf {
 public:
  /// Partitions by hash into `num_parts` parts, which must be at least 1.
  explicit PartOf(std::uint64_t num_parts) : num_parts_(num_parts) {}
  /// Partitions by range. Part i + 1 starts at the id `bounds[i]`. `bounds` must be sorted, and must outlive this
  /// object.
  PartOf(const std::int64_t* bounds, std::size_t num_bounds)
      : num_parts_(num_bounds + 1), bounds_(bounds), num_bounds_(num_bounds) {}

  std::size_t num_parts() const { return num_parts_; }  ///< Number of parts.

  /// Returns the part of an id. The result is below num_parts() for any id.
  std::size_t operator()(std::int64_t id) const {
    if (bounds_ != nullptr) return static_cast<std::size_t>(std::upper_bound(bounds_, bounds_ + num_bounds_, id) - bounds_);
    // Each run of num_parts_ consecutive ids goes to the parts round-robin. The starting part depends on a hash of the
    // run's number, so that even strided ids are spread evenly. See `parts_of` in partition.py.
    const std::uint64_t run = static_cast<std::uint64_t>(id) / num_parts_;
    const std::uint64_t place = static_cast<std::uint64_t>(id) % num_parts_;
    return static_cast<std::size_t>((place + ((run * 0x9E3779B97F4A7C15u) >> 32)) % num_parts_);
  }

 private:
  std::size_t num_parts_;                 ///< At least one.
  const std::int64_t* bounds_ = nullptr;  ///< Null when partitioning by hash.
  std::size_t num_bounds_ = 0;            ///< The number of parts minus one.
};

/// Some rows of a gradient, stored in one buffer.
struct Part {
  std::size_t num_rows = 0;  ///< Number of rows.
  Buffer memory;             ///< The ids, padding, and then the values (see packed.hpp). Empty if there are no rows.
};

/// Splits rows into parts, and preserves their order. Throws std::bad_alloc.
/// Each id is read only once, so another thread that modifies `ids` cannot cause wrong row counts or a buffer overflow.
inline std::vector<Part> split(const PartOf& part_of, const std::int64_t* ids, const unsigned char* values,
                               std::size_t num_rows, std::size_t row_bytes) {
  struct Row {
    std::int64_t id;   ///< The row's id.
    std::size_t part;  ///< The row's part.
  };
  const Buffer scratch(checked_mul(num_rows, sizeof(Row)));
  Row* const rows = scratch.as<Row>();
  std::vector<Part> parts(part_of.num_parts());
  for (std::size_t i = 0; i < num_rows; ++i) {
    const std::int64_t id = ids[i];
    rows[i] = Row{id, part_of(id)};
    ++parts[rows[i].part].num_rows;
  }
  struct End {
    std::int64_t* ids;      ///< Where the next id goes.
    unsigned char* values;  ///< Where the next row goes.
  };
  std::vector<End> ends;
  for (Part& part : parts) {
    if (part.num_rows != 0) {
      const std::size_t begin = packed_values_at(part.num_rows);
      part.memory = Buffer(checked_add(begin, checked_mul(part.num_rows, row_bytes)));
      ends.push_back({part.memory.as<std::int64_t>(), part.memory.bytes() + begin});
      const std::size_t id_bytes = part.num_rows * sizeof(std::int64_t);
      std::memset(part.memory.bytes() + id_bytes, 0, begin - id_bytes);  // Do not leak old memory in the padding.
    } else {
      ends.push_back({});
    }
  }
  for (std::size_t i = 0; i < num_rows;) {
    const std::size_t part = rows[i].part;
    End& end = ends[part];
    std::size_t next = i;
    do *end.ids++ = rows[next].id;
    while (++next < num_rows && rows[next].part == part);
    const std::size_t bytes = (next - i) * row_bytes;
    if (bytes != 0) std::memcpy(end.values, values + i * row_bytes, bytes);
    end.values += bytes;
    i = next;
  }
  return parts;
}

}  // namespace gradquorum
