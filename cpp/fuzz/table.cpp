/// Fuzzes optimizer updates, lookups and EmbeddingBag sums against their reference implementations, with arbitrary
/// values and ids.
#include "bags_model.hpp"
#include "decode.hpp"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  Bytes bytes(data, size);
  gq::InstructionSet::allow_wide(bytes.flag());
  const auto draw = [&bytes] { return static_cast<double>(bytes.take<float>()); };
  const gq::Update update{static_cast<gq::Rule>(bytes.below(5)), draw(), draw(), draw(), draw(), draw()};
  const std::size_t num_rows = bytes.below(64);
  const std::size_t width = fuzz_widths[bytes.below(std::size(fuzz_widths))];
  const std::size_t num_threads = 1 + bytes.below(3);
  const bool dense = bytes.flag();
  const bool doubles = bytes.flag();
  const std::size_t kind = bytes.below(16);  // Most gradients have only valid ids.
  std::vector<std::int64_t> ids(bytes.below(100));
  for (std::int64_t& id : ids)
    id = kind < 6 || num_rows == 0 ? decode_id(bytes, kind) : static_cast<std::int64_t>(bytes.below(num_rows));
  std::vector<std::int64_t> bounds(1 + bytes.below(20));
  for (std::int64_t& bound : bounds) bound = static_cast<std::int64_t>(bytes.below(ids.size() + 1));
  std::sort(bounds.begin(), bounds.end());
  bounds.front() = 0;
  bounds.back() = static_cast<std::int64_t>(ids.size());
  if (bytes.below(8) == 7) bounds[bytes.below(bounds.size())] = decode_id(bytes, kind);
  const bool weighted = bytes.flag();
  check_groups(ids);
  if (doubles) check_bags<double>(num_rows, width, ids, bounds, weighted, num_threads, draw);
  else check_bags<float>(num_rows, width, ids, bounds, weighted, num_threads, draw);
  if (doubles) check_table<double>(update, num_rows, width, dense ? nullptr : &ids, num_threads, draw);
  else check_table<float>(update, num_rows, width, dense ? nullptr : &ids, num_threads, draw);
  check_pool();
  return 0;
}
