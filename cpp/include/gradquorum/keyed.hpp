/// The index of a keyed table, which one thread writes while others, in any process, read it without a lock.
///
/// Linear probing. A cell is one word: the upper half of an id's salted hash, and the number of its entry plus one; 0 is
/// empty. The id itself is in the entry, so every id is valid. Cells are only ever filled: to grow or to forget, the
/// owner builds another index. A reader may meet any content, so every number that it finds is checked before use.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <stdexcept>

#include "gradquorum/table.hpp"

namespace gradquorum {

/// What a keyed table knows of one id. The owner writes `place` before `last`.
struct KeyEntry {
  std::int64_t id;     ///< Written before the entry's cell.
  std::int64_t last;   ///< The clock when it was last updated.
  std::int64_t place;  ///< The slot of its row if above 0, else minus its count.
};

/// The cells of an index.
class KeyCells {
 public:
  /// Throws std::invalid_argument unless their number is a power of two from 2 to 2^32.
  KeyCells(std::size_t count, std::uint64_t salt) : mask_(count - 1), salt_(salt) {
    if (count < 2 || count > (std::uint64_t{1} << 32) || (count & mask_) != 0)
      throw std::invalid_argument("cells: expected a power of two of them");
    shift_ = 64 - __builtin_ctzll(count);
  }

  /// The output function of SplitMix64.
  static std::uint64_t mix(std::uint64_t bits) {
    bits = (bits ^ bits >> 30) * 0xBF58476D1CE4E5B9;
    bits = (bits ^ bits >> 27) * 0x94D049BB133111EB;
    return bits ^ bits >> 31;
  }

  std::uint64_t hash(std::int64_t id) const { return mix(static_cast<std::uint64_t>(id) + salt_); }  ///< Of an id.
  std::size_t first(std::uint64_t hash) const { return hash >> shift_; }       ///< Where its search begins.
  std::size_t next(std::size_t cell) const { return (cell + 1) & mask_; }      ///< Where it goes on.
  std::size_t size() const { return mask_ + 1; }                               ///< Number of cells.

 private:
  std::size_t mask_;    ///< Number of cells minus one.
  std::uint64_t salt_;  ///< Of this table, so that nobody can choose ids that collide.
  int shift_ = 0;       ///< Leaves the bits of a hash that number a cell.
};

/// So many ids have their cache misses under way at once.
inline constexpr std::size_t keys_at_once = 128;

/// Reads a word that another thread may be writing, and all that was written before it.
template <class T>
T acquire(const T& word) {
  return __atomic_load_n(&word, __ATOMIC_ACQUIRE);
}

/// Finds ids. `numbers` gets the entry of each, or -1; `places` its place, or 0 if it has none or `last` is below `oldest`.
inline void find_keys(const KeyCells& shape, const std::uint64_t* cells, const KeyEntry* entries, std::size_t num_entries,
                      const std::int64_t* ids, std::size_t count, std::int64_t oldest, std::int64_t* numbers,
                      std::int64_t* places) {
  std::uint64_t hashes[keys_at_once];
  // The first entry of that hash; with an id, the one that has it.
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
      __builtin_prefetch(&entries[numbers[i]].place);  // A quarter of the entries lie in two cache lines.
    }
    for (std::size_t i = begin; i < end; ++i) {
      if (numbers[i] >= 0 && acquire(entries[numbers[i]].id) != ids[i]) numbers[i] = search(hashes[i - begin], ids + i);
      const bool is_live = numbers[i] >= 0 && acquire(entries[numbers[i]].last) >= oldest;
      places[i] = is_live ? acquire(entries[numbers[i]].place) : 0;
    }
  }
}

/// Gives ids that have no cell yet one each, with the numbers of their entries.
///
/// Throws std::out_of_range if a number needs more than 32 bits, and then nothing has changed; or if no cell is left.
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

/// Draws the rows of ids into slots of a table: each number is `low` plus a fraction of `span` that depends only on
/// `key`, id and column. Throws std::out_of_range for a slot outside the table.
template <class T>
void draw_uniform(std::uint64_t key, double low, double span, const std::int64_t* ids, const std::int64_t* slots,
                  std::size_t count, T* rows, std::size_t num_rows, std::size_t width) {
  constexpr std::uint64_t golden = 0x9E3779B97F4A7C15;
  for (std::size_t i = 0; i < count; ++i) {
    const std::int64_t slot = acquire(slots[i]);  // Once: what is used is what was checked.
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
