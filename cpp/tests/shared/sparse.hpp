/// Each function calls its namesake in the core. Its kernels are then compiled once, instead of in each program.
#pragma once

#include "gradquorum/log.hpp"

namespace once {
using namespace gradquorum;

Block make_block(const Spec& spec, const Gradient& gradient);
Merged merge_log(const Spec& spec, const Block* const* blocks, std::size_t num_blocks, std::size_t width,
                 std::int64_t num_gradients, bool consume = false);
Block compact_log(const Spec& spec, const Block* const* blocks, std::size_t num_blocks);

}  // namespace once
