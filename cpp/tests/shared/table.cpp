#include "table.hpp"

namespace once {

void update_table(const Update& update, const Table& table, const std::int64_t* ids, const void* values,
                  std::size_t num_rows, std::size_t num_threads) {
  gradquorum::update_table(update, table, ids, values, num_rows, num_threads);
}

Buffer sum_bags(const BagsTask& task, std::size_t num_threads) {
  return gradquorum::sum_bags(task, num_threads);
}

}  // namespace once
