/// Each function calls its namesake in the core. Its kernels are then compiled once, instead of in each program.
#pragma once

#include "gradquorum/bags.hpp"
#include "gradquorum/table.hpp"

namespace once {
using namespace gradquorum;

void update_table(const Update& update, const Table& table, const std::int64_t* ids, const void* values,
                  std::size_t num_rows, std::size_t num_threads);
Buffer sum_bags(const BagsTask& task, std::size_t num_threads);

}  // namespace once
