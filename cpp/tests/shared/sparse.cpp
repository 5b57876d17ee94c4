#include "sparse.hpp"

namespace once {

Block make_block(const Spec& spec, const Gradient& gradient) {
  return gradquorum::make_block(spec, gradient);
}

Merged merge_log(const Spec& spec, const Block* const* blocks, std::size_t num_blocks, std::size_t width,
                 std::int64_t num_gradients, bool consume) {
  return gradquorum::merge_log(spec, blocks, num_blocks, width, num_gradients, consume);
}

Block compact_log(const Spec& spec, const Block* const* blocks, std::size_t num_blocks) {
  return gradquorum::compact_log(spec, blocks, num_blocks);
}

}  // namespace once
