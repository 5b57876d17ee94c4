/// Makes each allocation fail in turn, while gradients are stored, merged, and compacted into partial sums. The call
/// must throw std::bad_alloc, leak nothing, and give the correct result when it is retried.
#include <cstdlib>
#include <new>

#include "model.hpp"

namespace {

bool armed = false;  // Changed only between calls, when no helper thread allocates.

void* counted(std::size_t bytes) {
  if (armed) gq::MemoryPool::instance().fail_if_told();
  if (void* const memory = std::malloc(bytes == 0 ? 1 : bytes)) return memory;
  throw std::bad_alloc();
}

/// Calls `work` with the k-th allocation failing, for increasing k, until it succeeds. Returns that k.
template <class Work>
int fail_each(Work&& work) {
  for (int k = 0;; ++k) {
    current_seed = static_cast<std::uint64_t>(k);
    const gq::PoolStats before = gq::MemoryPool::instance().stats();
    bool failed = false;
    gq::MemoryPool::instance().fail_after(k);
    armed = true;
    try {
      work();
    } catch (const std::bad_alloc&) {
      failed = true;
    }
    armed = false;
    gq::MemoryPool::instance().fail_after(-1);
    const gq::PoolStats after = gq::MemoryPool::instance().stats();
    CHECK(after.live_buffers == before.live_buffers && after.live_bytes == before.live_bytes);
    if (!failed) return k;
  }
}

void test_spec(const gq::Spec& spec, IdKind kind, std::size_t width) {
  Random random(3);
  std::vector<Offer> offers;
  for (int i = 0; i < 4; ++i) offers.push_back(random_offer(random, spec, 6000, width, kind));
  const Expected expected = model_of(spec, offers, width);
  std::vector<gq::Block> blocks;
  for (const Offer& offer : offers) {
    CHECK(fail_each([&] { block_of(spec, offer, width, false); }) > 0);
    blocks.push_back(block_of(spec, offer, width, false));
  }
  std::vector<const gq::Block*> log;
  for (const gq::Block& block : blocks) log.push_back(&block);
  CHECK(fail_each([&] { once::merge_log(spec, log.data(), log.size(), width, 4); }) > 5);
  CHECK(fail_each([&] { once::compact_log(spec, log.data(), log.size()); }) > 5);
  CHECK(fail_each([&] { gq::distinct_bytes(spec, log.data(), log.size()); }) > 0);
  check_merged(spec, once::merge_log(spec, log.data(), log.size(), width, 4), expected, width);
}

/// A large merge normally allocates while it sums rows. With `consume`, it must not: it frees its input as it goes, so
/// a failure would lose rows.
void test_many_ranges() {
  const gq::Spec spec;
  Random random(4);
  std::vector<Offer> offers;
  for (int i = 0; i < 2; ++i) offers.push_back(random_offer(random, spec, 20 * gq::range_rows, 5, IdKind::ascending));
  const Expected expected = model_of(spec, offers, 5);
  const gq::Block blocks[] = {block_of(spec, offers[0], 5, false), block_of(spec, offers[1], 5, false)};
  const gq::Block* log[] = {&blocks[0], &blocks[1]};
  const auto num_allocations = [&](bool consume) {
    return fail_each([&] {
      const gq::Merged merged = once::merge_log(spec, log, 2, 5, 2, consume);
      gq::MemoryPool::instance().fail_after(-1);
      check_merged(spec, merged, expected, 5);
    });
  };
  const int keeping = num_allocations(false);
  CHECK(num_allocations(true) < keeping);
}

void test_dense() {
  const gq::Spec spec;
  const std::vector<float> values(1000, 1.5f);
  const auto* const bytes = reinterpret_cast<const unsigned char*>(values.data());
  CHECK(fail_each([&] { gq::make_dense(spec, bytes, 1000, 1.0, false, nullptr); }) == 1);
  const gq::DenseBlock block = gq::make_dense(spec, bytes, 1000, 1.0, false, nullptr);
  const gq::DenseBlock* log[] = {&block, &block};
  CHECK(fail_each([&] { once::merge_dense(spec, log, 2, 1000, 2); }) == 1);
  CHECK(fail_each([&] { once::compact_dense(spec, log, 2); }) == 1);
}

/// An allocation failure in a helper thread must also reach the caller.
void test_with_helpers() {
  gq::Spec spec;
  spec.num_threads = 3;
  Random random(5);
  std::vector<gq::Block> blocks;
  for (int i = 0; i < 4; ++i)
    blocks.push_back(block_of(spec, random_offer(random, spec, 20000, 8, IdKind::ascending), 8, false));
  std::vector<const gq::Block*> log;
  for (const gq::Block& block : blocks) log.push_back(&block);
  const std::size_t live = gq::MemoryPool::instance().stats().live_buffers;
  for (int k = 0; k < 60; ++k) {
    gq::MemoryPool::instance().fail_after(k);
    try {
      once::merge_log(spec, log.data(), log.size(), 8, 4);
    } catch (const std::bad_alloc&) {
    }
    gq::MemoryPool::instance().fail_after(-1);
    CHECK(gq::MemoryPool::instance().stats().live_buffers == live);
  }
}

/// Fails allocations in the work on ids that runs while other threads copy or prefetch the values.
void test_beside_helpers() {
  gq::Spec spec;
  spec.num_threads = 3;
  Random random(7);
  for (const IdKind kind : {IdKind::ascending, IdKind::raw}) {
    const Offer offer = random_offer(random, spec, gq::wake_copy_bytes / (64 * sizeof(float)), 64, kind);
    block_of(spec, offer, 64, false);  // Start the helpers first, because a failure to start them is silent.
    CHECK(fail_each([&] { block_of(spec, offer, 64, false); }) >= 3);
  }
}

}  // namespace

// These are not inlined, because the compiler would warn about pairing malloc with operator delete.
__attribute__((noinline)) void* operator new(std::size_t bytes) { return counted(bytes); }
__attribute__((noinline)) void* operator new[](std::size_t bytes) { return counted(bytes); }
__attribute__((noinline)) void operator delete(void* memory) noexcept { std::free(memory); }
__attribute__((noinline)) void operator delete[](void* memory) noexcept { std::free(memory); }
__attribute__((noinline)) void operator delete(void* memory, std::size_t) noexcept { std::free(memory); }
__attribute__((noinline)) void operator delete[](void* memory, std::size_t) noexcept { std::free(memory); }

int main() {
  for (gq::Spec spec : all_specs) {
    for (const IdKind kind : {IdKind::ascending, IdKind::raw, IdKind::sparse_raw, IdKind::sparse_ascending}) {
      if (gq::is_real(spec.storage)) spec.reduction = gq::Reduction::mean_by_weight;
      test_spec(spec, kind, 1);
      test_spec(spec, kind, 9);
    }
  }
  test_many_ranges();
  test_dense();
  test_with_helpers();
  test_beside_helpers();
  std::puts("alloc: good");
}
