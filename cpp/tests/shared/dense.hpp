/// Each function calls its namesake in the core. Its kernels are then compiled once, instead of in each program.
#pragma once

#include "gradquorum/dense.hpp"

namespace once {
using namespace gradquorum;

Buffer merge_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks, std::size_t num_elements,
                   std::int64_t num_gradients);
DenseBlock compact_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks);

}  // namespace once
