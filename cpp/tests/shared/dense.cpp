#include "dense.hpp"

namespace once {

Buffer merge_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks, std::size_t num_elements,
                   std::int64_t num_gradients) {
  return gradquorum::merge_dense(spec, blocks, num_blocks, num_elements, num_gradients);
}

DenseBlock compact_dense(const Spec& spec, const DenseBlock* const* blocks, std::size_t num_blocks) {
  return gradquorum::compact_dense(spec, blocks, num_blocks);
}

}  // namespace once
