/// Sizes at which the core changes how it works. None has a bearing on a result.
#pragma once

#include <algorithm>
#include <cstddef>

namespace gradquorum {

/// The size itself. For the fuzzers a small part of it: their logs are tiny, and shall go the ways of large ones too.
constexpr std::size_t threshold(std::size_t size) {
#if defined(FUZZING_BUILD_MODE_UNSAFE_FOR_PRODUCTION)  // The name is libFuzzer's convention.
  return std::max<std::size_t>(1, size / 256);
#else
  return size;
#endif
}

}  // namespace gradquorum
