/// The row optimizers and lookups against their model, on tables large enough for several threads.
#include "table_model.hpp"

int main() {
  constexpr std::size_t widths[] = {0, 1, 3, 8, 21, 64};
  for (current_seed = 0; current_seed < 192; ++current_seed) {
    Random random(current_seed);
    gq::InstructionSet::allow_wide(random.one_in(2));
    const gq::Update update{static_cast<gq::Rule>(current_seed % 4), 0.1, 1e-6, 0.99, 0.1, 0.001};
    const std::size_t width = widths[current_seed / 4 % 6];
    const std::size_t num_rows = 1 + random.below(random.one_in(6) ? 9000 : 50);
    std::vector<std::int64_t> ids(random.below(2 * num_rows));
    for (std::int64_t& id : ids) id = static_cast<std::int64_t>(random.below(num_rows));
    if (random.one_in(8)) ids.push_back(random.one_in(2) ? -1 : static_cast<std::int64_t>(num_rows));
    const auto* const given = random.one_in(4) ? nullptr : &ids;
    const auto draw = [&random] { return static_cast<double>(random.below(4001)) / 1000.0; };
    const std::size_t num_threads = 1 + random.below(4);
    if (random.one_in(2)) check_table<float>(update, num_rows, width, given, num_threads, draw);
    else check_table<double>(update, num_rows, width, given, num_threads, draw);
  }
  return 0;
}
