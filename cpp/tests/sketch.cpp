/// Tests the count of distinct ids across several gradients, which must be exact for few ids and close for many.
#include <map>
#include <utility>

#include "model.hpp"

namespace {

void test_distinct_bytes() {
  const gq::Spec spec;
  for (const std::size_t rows : {std::size_t{10}, std::size_t{1000}, std::size_t{3000}, std::size_t{100000}}) {
    Random random(rows);
    std::vector<gq::Block> blocks;
    std::map<std::int64_t, int> seen;
    for (int i = 0; i < 4; ++i) {
      const Offer offer = random_offer(random, spec, rows, 1, IdKind::raw);
      for (const std::int64_t id : offer.ids) seen[id] = 1;
      blocks.push_back(block_of(spec, offer, 1, false));
    }
    std::vector<const gq::Block*> log;
    for (const gq::Block& block : blocks) log.push_back(&block);
    const auto bytes = static_cast<double>(gq::distinct_bytes(spec, log.data(), log.size()));
    const double ratio = bytes / (12.0 * static_cast<double>(seen.size()));
    CHECK(ratio > 0.94 && ratio < 1.06);
    CHECK(seen.size() > gq::IdSet::capacity || ratio == 1.0);
  }
}

void test_few_ids_are_counted_exactly_whatever_the_salt() {
  constexpr std::size_t capacity = gq::IdSet::capacity;
  Random random(1);
  for (unsigned shift = 0; shift <= 50; ++shift) {
    gq::hash_salt = current_seed = random.bits();
    std::vector<std::int64_t> ids(4 * capacity);  // More ids than the set has slots.
    for (std::size_t i = 0; i < ids.size(); ++i) ids[i] = static_cast<std::int64_t>(i << shift);
    ids[1] = std::numeric_limits<std::int64_t>::max();
    ids[2] = std::numeric_limits<std::int64_t>::min();
    ids[3] = -1;
    gq::IdSet set;
    CHECK(set.add(ids.data(), 100) && set.size() == 100);
    for (int again = 0; again < 2; ++again) CHECK(set.add(ids.data(), capacity) && set.size() == capacity);
    CHECK(!set.add(ids.data() + capacity, 1));
    CHECK(!gq::IdSet().add(ids.data(), ids.size()));
  }
  gq::hash_salt = 0;
}

void test_distinct_ids_whatever_the_salt() {
  Random random(1);
  for (const std::size_t count : {std::size_t{300}, std::size_t{5000}, std::size_t{12000}, std::size_t{100000}}) {
    for (unsigned shift = 0; shift <= 46; ++shift) {  // Strides of a power of two are a hard case for a hash.
      gq::hash_salt = current_seed = random.bits();
      std::vector<std::int64_t> ids(count);
      for (std::size_t i = 0; i < count; ++i) ids[i] = static_cast<std::int64_t>(i << shift);
      gq::IdSketch whole = gq::IdSketch::blank(), front = gq::IdSketch::blank(), back = gq::IdSketch::blank();
      whole.add(ids.data(), count);
      const double ratio = whole.estimate() / static_cast<double>(count);
      CHECK(ratio > 0.92 && ratio < 1.08);  // Five standard deviations.
      front.add(ids.data(), count / 2);
      back.add(ids.data() + count / 4, count - count / 4);
      front.add(back);
      CHECK(front.estimate() == whole.estimate());
    }
  }
  gq::hash_salt = 0;
}

}  // namespace

int main() {
  test_distinct_bytes();
  test_few_ids_are_counted_exactly_whatever_the_salt();
  test_distinct_ids_whatever_the_salt();
  std::puts("sketch: good");
}
