/// Tests sparse optimizer updates, lookups and EmbeddingBag sums against their reference implementations, including on
/// tables large enough for threads.
#include "bags_model.hpp"

int main() {
  constexpr std::size_t widths[] = {0, 1, 3, 8, 21, 64, 91, 4100};
  for (current_seed = 0; current_seed < 240; ++current_seed) {
    Random random(current_seed);
    gq::InstructionSet::allow_wide(random.one_in(2));
    const gq::Update update{static_cast<gq::Rule>(current_seed % 5), 0.1, 1e-6, 0.99, 0.1, current_seed % 3 ? 0.001 : 0.0};
    const std::size_t width = widths[current_seed / 5 % 8];
    const std::size_t num_rows = 1 + random.below(random.one_in(6) && width < 100 ? 9000 : 50);
    std::vector<std::int64_t> ids(random.below(2 * num_rows));
    for (std::int64_t& id : ids) id = static_cast<std::int64_t>(random.below(num_rows));
    if (random.one_in(8)) ids.push_back(random.one_in(2) ? -1 : static_cast<std::int64_t>(num_rows));
    const auto* const given = random.one_in(4) ? nullptr : &ids;
    const auto draw = [&random] { return static_cast<double>(random.below(4001)) / 1000.0; };
    const std::size_t num_threads = 1 + random.below(4);
    if (random.one_in(2)) check_table<float>(update, num_rows, width, given, num_threads, draw);
    else check_table<double>(update, num_rows, width, given, num_threads, draw);
    std::vector<std::int64_t> bounds(2 + random.below(num_rows), static_cast<std::int64_t>(ids.size()));
    for (std::size_t i = 0; i + 1 < bounds.size(); ++i) bounds[i] = i == 0 ? 0 : static_cast<std::int64_t>(random.below(ids.size() + 1));
    if (!random.one_in(8)) std::sort(bounds.begin(), bounds.end());
    if (random.one_in(2)) check_bags<float>(num_rows, width, ids, bounds, random.one_in(2), num_threads, draw);
    else check_bags<double>(num_rows, width, ids, bounds, random.one_in(2), num_threads, draw);
    const std::uint64_t spread = random.one_in(2) ? 1 : random.bits();
    for (std::int64_t& id : ids) id = static_cast<std::int64_t>(static_cast<std::uint64_t>(id) * spread);
    check_groups(ids);
    // Crowd half of the ids into one bucket of the bucket sort. They are either duplicates, which need no sorting, or
    // nearby ids, which do.
    const std::size_t num_crowded = random.one_in(2) ? 1 : 1000;
    for (std::size_t i = 0; i < ids.size(); i += 2) ids[i] = static_cast<std::int64_t>(random.below(num_crowded));
    check_groups(ids);
  }
  return 0;
}
