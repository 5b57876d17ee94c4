/// What the kernels need of a compiler. If this does not build, an install goes on without the native engine.
/// It includes none of our headers, so that an error in one of those still fails the install.
#include <condition_variable>
#include <mutex>
#include <optional>
#include <string_view>
#include <thread>

static_assert(__cplusplus >= 201703L);

// Only the types: older C libraries need an option to link threads. MinGW may have been built without them.
static_assert(sizeof(std::thread) + sizeof(std::mutex) + sizeof(std::condition_variable) > 0);

using Floats = float __attribute__((vector_size(16)));

int main(int count, char**) {
  const Floats values = {1, 2, 3, 4};
  int product = 0;
  return __builtin_mul_overflow(count, static_cast<int>((values + values)[1]), &product);
}
