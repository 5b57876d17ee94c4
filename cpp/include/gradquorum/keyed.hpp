/// The hash index of a keyed table. One thread writes it, while threads of any process read it without a lock.
///
/// The index is an array of *cells*, searched by linear probing. Each cell points to an *entry*, which holds an id and
/// its *slot*, the position of its row in the table. An entry's *number* is its position in the array of entries.
///
/// A cell is one 64-bit word. Its upper half comes from the id's hash, and its lower half is the entry's number plus
/// one. An empty cell is 0, so no id has to be reserved to mean "empty".
///
/// Cells are never cleared: to grow or to evict, the writer builds a new index. The writer may then reuse memory that a
/// slow reader is still searching, so readers bounds-check every entry number.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <stdexcept>

#include "gradquorum/table.hpp"

namespace gradquorum {

/// A keyed table's record for one id. The table may give an id a row only after several updates have contained the id.
struct KeyEntry {
  std::int64_t id;     ///< Written before the cell that points to this entry.
  std::int64_t last;   ///< The table's update count when this id was last updated.
  std::int64_t place;  ///< If positive, the id's slot (slot 0 is reserved). If -n, the id has n updates but no row.
                       ///< Written before `last`, so a reader that sees a new `last` also sees the matching `place`.
};

/// The size and the hash function of an index.
class KeyCells {
 public:
  /// Throws std::invalid_argument unless `count` is a power of two from 2 to 2^32.
  KeyCells(std::size_t count, std::uint64_t salt) : mask_(count - 1), salt_(salt) {
    if (count < 2 || count > (std::uint64_t{1} << 32) || (count & mask_) != 0)
      throw std::invalid_argument("cells: the length must be a power of two from 2 to 2**32");
    shift_ = 64 - __builtin_ctzll(count);
  }

  /// The output function of SplitMix64.
  static std::uint64_t mix(std::uint64_t bits) {
    bits = (bits ^ bits >> 30) * 0xBF58476D1CE4E5B9;
    bits = (bits ^ bits >> 27) * 0x94D049BB133111EB;
    return bits ^ bits >> 31;
  }

  /// Returns the salted hash of an id.
  std::uint64_t hash(std::int64_t id) const { return mix(static_cast<std::uint64_t>(id) + salt_); }
  std::size_t first(std::uint64_t hash) const { return hash >> shift_; }       ///< The first cell to probe.
  std::size_t next(std::size_t cell) const { return (cell + 1) & mask_; }      ///< The next cell to probe.
  std::size_t size() const { return mask_ + 1; }                               ///< Number of cells.

 private:
  std::size_t mask_;    ///< Number of cells minus one.
  std::uint64_t salt_;  ///< A per-table salt, so that an attacker cannot choose colliding ids.
  int shift_ = 0;       ///< The right shift that turns a hash into a cell index.
};

/// The number of ids that are prefetched together, so that their cache misses overlap in time.
inline constexpr std::size_t keys_at_once = 128;

/// Loads a word with acquire ordering, because another thread may be writing it.
template <class T>
T acquire(const T& word) {
  return __atomic_load_n(&word, __ATOMIC_ACQUIRE);
}

/// Looks up ids. `numbers` receives each id's entry number, or -1 if the id is missing. `places` receives the entry's
/// `place`, or 0 if the id is missing or has expired. An id has expired if the entry's `last` is below `oldest`.
inline void find_keys(const KeyCells& shape, const std::uint64_t* cells, const KeyEntry* entries, std::size_t num_entries,
                      const std::int64_t* ids, std::size_t count, std::int64_t oldest, std::int64_t* numbers,
                      std::int64_t* places) {
  std::uint64_t hashes[keys_at_once];
  // Returns the number of the first entry whose hash matches, or -1. If `id` is not null, the id must match too.
  const auto search = [&](std::uint64_t hash, const std::int64_t* id) -> std::int64_t {
    std::size_t cell = shape.first(hash);
    for (std::size_t tries = 0; tries < shape.size(); ++tries, cell = shape.next(cell)) {
      const std::uint64_t word = acquire(cells[cell]);
      if (word == 0) break;
      const std::uint32_t number = static_cast<std::uint32_t>(word) - 1;
      if ((word ^ hash) >> 32 == 0 && number < num_entries && (id == nullptr || acquire(entries[number].id) == *id))
        return number;
    }
    return -1;
  };
  for (std::size_t begin = 0; begin < count; begin += keys_at_once) {
    const std::size_t end = std::min(count, begin + keys_at_once);
    for (std::size_t i = begin; i < end; ++i) __builtin_prefetch(cells + shape.first(hashes[i - begin] = shape.hash(ids[i])));
    for (std::size_t i = begin; i < end; ++i) {
      if ((numbers[i] = search(hashes[i - begin], nullptr)) < 0) continue;
      __builtin_prefetch(&entries[numbers[i]].id);
      __builtin_prefetch(&entries[numbers[i]].place);  // A quarter of the entries span two cache lines.
    }
    for (std::size_t i = begin; i < end; ++i) {
      if (numbers[i] >= 0 && acquire(entries[numbers[i]].id) != ids[i]) numbers[i] = search(hashes[i - begin], ids + i);
      const bool is_live = numbers[i] >= 0 && acquire(entries[numbers[i]].last) >= oldest;
      places[i] = is_live ? acquire(entries[numbers[i]].place) : 0;
    }
  }
}

/// Inserts ids that are not in the index yet, with their entry numbers.
///
/// Throws std::out_of_range if the index is full, or if a number needs more than 32 bits. The numbers are checked
/// before anything is inserted.
inline void add_keys(const KeyCells& shape, std::uint64_t* cells, const std::int64_t* ids, const std::int64_t* numbers,
                     std::size_t count) {
  if (std::any_of(numbers, numbers + count, [](std::int64_t number) { return number < 0 || number >= 0xFFFFFFFF; }))
    throw std::out_of_range("an entry's number does not fit a cell");
  std::uint64_t hashes[keys_at_once];
  for (std::size_t begin = 0; begin < count; begin += keys_at_once) {
    const std::size_t end = std::min(count, begin + keys_at_once);
    for (std::size_t i = begin; i < end; ++i)
      __builtin_prefetch(cells + shape.first(hashes[i - begin] = shape.hash(ids[i])), 1);
    for (std::size_t i = begin; i < end; ++i) {
      std::size_t cell = shape.first(hashes[i - begin]);
      for (std::size_t tries = 1; __atomic_load_n(cells + cell, __ATOMIC_RELAXED) != 0; ++tries, cell = shape.next(cell))
        if (tries == shape.size()) throw std::out_of_range("the index is full");
      const std::uint32_t low = static_cast<std::uint32_t>(numbers[i]) + 1;
      __atomic_store_n(cells + cell, hashes[i - begin] >> 32 << 32 | low, __ATOMIC_RELEASE);
    }
  }
}

/// Initializes the rows of `ids`, at the given slots, with uniform random values. The values range from `low` to
/// `low + span`. Each depends only on the seed `key`, the id and the column. Throws std::out_of_range for a bad slot.
template <class T>
void draw_uniform(std::uint64_t key, double low, double span, const std::int64_t* ids, const std::int64_t* slots,
                  std::size_t count, T* rows, std::size_t num_rows, std::size_t width) {
  constexpr std::uint64_t golden = 0x9E3779B97F4A7C15;
  for (std::size_t i = 0; i < count; ++i) {
    const std::int64_t slot = acquire(slots[i]);  // Read once, so that the checked value is the one used.
    check_in_table(slot, slot, num_rows);
    T* const row = rows + static_cast<std::size_t>(slot) * width;
    std::uint64_t counter = KeyCells::mix(static_cast<std::uint64_t>(ids[i]) * golden + key);
    for (std::size_t column = 0; column < width; ++column) {
      const auto bits = static_cast<std::int64_t>(KeyCells::mix(counter += golden) >> 11);
      row[column] = static_cast<T>(static_cast<double>(bits) * 0x1p-53 * span + low);
    }
  }
}

}  // namespace gradquorum
