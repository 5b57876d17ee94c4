/// Tests that results are bitwise identical on every machine, by comparing their digests with those from x86-64.
///
/// The inputs are built from random bits, without the standard library's distributions or math functions. All NaNs are
/// treated as equal, because their signs and payloads differ between CPUs. If you change a kernel's results on purpose,
/// update the digests with the ones that this program prints on x86-64.
#include "gradquorum/adam.hpp"
#include "gradquorum/bags.hpp"
#include "gradquorum/keyed.hpp"
#include "model.hpp"

namespace {

using Bytes = std::vector<unsigned char>;
using Ids = std::vector<std::int64_t>;

constexpr std::size_t widths[] = {1, 3, 8, 21, 67};

/// FNV-1a, an element at a time.
class Digest {
 public:
  void add(gq::DType type, const void* elements, std::size_t count) {
    const std::size_t item = gq::item_bytes(type);
    for (std::size_t i = 0; i < count; ++i) {
      const unsigned char* const at = static_cast<const unsigned char*>(elements) + i * item;
      std::uint64_t bits = 0;
      std::memcpy(&bits, at, item);
      if (is_nan(type, at)) bits = ~std::uint64_t{0};
      value_ = (value_ ^ bits) * 0x100000001b3ull;
      value_ ^= value_ >> 32;  // Otherwise two flipped float64 sign bits would cancel out.
    }
  }
  void add(gq::DType type, const Bytes& bytes) { add(type, bytes.data(), bytes.size() / gq::item_bytes(type)); }
  std::uint64_t value() const { return value_; }

 private:
  std::uint64_t value_ = 0xcbf29ce484222325ull;
};

/// Draws values near 1. Every fourth column has subnormal and tiny normal values instead. A few values are huge, zero,
/// infinite or NaN. Integers get arbitrary bits.
Bytes draw(Random& random, gq::DType type, std::size_t rows, std::size_t width, bool positive = false) {
  const std::size_t item = gq::item_bytes(type);
  const std::size_t fraction = type == gq::DType::f16 ? 10 : type == gq::DType::bf16 ? 7 : item == 4 ? 23 : 52;
  const std::uint64_t sign = std::uint64_t{1} << (8 * item - 1), top = (sign >> fraction) - 1;
  Bytes out(rows * width * item);
  for (std::size_t i = 0; i < rows * width; ++i) {
    std::uint64_t bits = random.bits();
    if (type != gq::DType::i32 && type != gq::DType::i64) {
      std::uint64_t exponent = i % width % 4 == 2 ? random.below(2) : top / 2 - random.below(6);
      bits &= (positive ? 0 : sign) | ((std::uint64_t{1} << fraction) - 1);
      if (random.one_in(100)) {
        exponent = random.one_in(2) ? 0 : top - random.below(2);
        if (random.one_in(2)) bits &= sign;
      }
      bits |= exponent << fraction;
    }
    std::memcpy(out.data() + i * item, &bits, item);
  }
  return out;
}

Ids draw_ids(Random& random, std::size_t count, std::uint64_t space) {
  Ids ids(count);
  for (std::int64_t& id : ids) id = static_cast<std::int64_t>(random.below(space));
  return ids;
}

/// Calls f(spec, width) for each pair of types, each supported reduction, and each width.
template <class F>
void for_each_spec(std::size_t num_threads, F&& f) {
  using R = gq::Reduction;
  for (gq::Spec spec : all_specs) {
    spec.num_threads = num_threads;
    for (const R reduction : {R::sum, R::mean, R::mean_by_count, R::mean_by_weight}) {
      if (spec.accumulate == gq::DType::i64 && reduction != R::sum) continue;
      spec.reduction = reduction;
      for (const std::size_t width : widths) f(spec, width);
    }
  }
}

double draw_weight(Random& random, const gq::Spec& spec) {
  if (spec.reduction != gq::Reduction::mean_by_weight) return 1;
  return round_weight(spec, static_cast<double>(1 + random.below(1000)) / 97);
}

void merges(Random& random, Digest& digest, std::size_t num_threads) {
  for_each_spec(num_threads, [&](const gq::Spec& spec, std::size_t width) {
    const bool large = width == 67 && spec.reduction == gq::Reduction::sum;  // Enough for several threads.
    const std::size_t rows = large ? 1500 : 60;
    std::vector<gq::Block> blocks;
    for (int i = 0; i < 6; ++i) {
      const Offer offer{draw_ids(random, rows, 2 * rows), draw(random, spec.storage, rows, width),
                        draw_weight(random, spec)};
      blocks.push_back(block_of(spec, offer, width, false));
    }
    std::vector<const gq::Block*> log;
    for (const gq::Block& block : blocks) log.push_back(&block);
    const gq::Block first_three = once::compact_log(spec, log.data(), 3);
    log[2] = &first_three;
    const gq::Merged merged = once::merge_log(spec, log.data() + 2, 4, width, 6);
    digest.add(gq::DType::i64, merged.ids.bytes(), merged.num_rows);
    digest.add(gq::DType::i64, merged.counts.bytes(), merged.num_rows);
    digest.add(spec.storage, merged.values.bytes(), merged.num_rows * width);
  });
}

void dense_merges(Random& random, Digest& digest, std::size_t num_threads) {
  for_each_spec(num_threads, [&](const gq::Spec& spec, std::size_t width) {
    const std::size_t count = 35 * width;
    std::vector<gq::DenseBlock> blocks;
    for (int i = 0; i < 3; ++i) {
      const Bytes values = draw(random, spec.storage, 35, width);
      blocks.push_back(gq::make_dense(spec, values.data(), count, draw_weight(random, spec), false, nullptr));
    }
    const gq::DenseBlock* const log[] = {&blocks[0], &blocks[1], &blocks[2]};
    digest.add(spec.storage, once::merge_dense(spec, log, 3, count, 3).bytes(), count);
  });
}

/// A random table with the state of an optimizer.
struct OwnTable {
  OwnTable(Random& random, gq::DType type, std::size_t width, gq::Rule rule)
      : rows(draw(random, type, num_rows, width)),
        first(draw(random, type, num_rows, gq::state_width(rule, 0, width), rule != gq::Rule::adam)),
        second(draw(random, type, num_rows, gq::state_width(rule, 1, width), true)),
        table{type, num_rows, width, rows.data(), {first.data(), second.data()}} {}

  void add_to(Digest& digest) const {
    for (const Bytes* const array : {&rows, &first, &second}) digest.add(table.type, *array);
  }

  static constexpr std::size_t num_rows = 100;
  Bytes rows, first, second;
  const gq::Table table;
};

template <gq::Rule... rules>
void row_optimizers(Random& random, Digest& digest, std::size_t num_threads) {
  for (const gq::DType type : {gq::DType::f32, gq::DType::f64}) {
    for (const gq::Rule rule : {rules...}) {
      for (const std::size_t width : widths) {
        OwnTable own(random, type, width, rule);
        for (const bool dense : {false, false, true}) {
          const Ids ids = draw_ids(random, own.num_rows, own.num_rows);
          const Bytes values = draw(random, type, ids.size(), width);
          once::update_table({rule, 0.1, 1e-6, 0.99, 0.1, 0.001}, own.table, dense ? nullptr : ids.data(),
                             values.data(), ids.size(), num_threads);
          own.add_to(digest);
        }
      }
    }
  }
}

/// Most steps are deferred. Every tenth step has an L2 penalty, which forces a full update.
template <class T>
void dense_adam(Random& random, Digest& digest, std::size_t num_threads) {
  const gq::DType type = sizeof(T) == 4 ? gq::DType::f32 : gq::DType::f64;
  for (const std::size_t width : widths) {
    OwnTable own(random, type, width, gq::Rule::adam);
    std::vector<std::int32_t> last(own.num_rows);
    std::vector<gq::Plan<T>> plans(16);
    gq::Backlog backlog{last.data(), plans.data(), plans.size(), 0};
    int num_deferred = 0;
    for (int count = 1; count <= 30; ++count) {
      Ids ids;
      for (std::size_t row = 0; row < own.num_rows; ++row)
        if (random.one_in(8)) ids.push_back(static_cast<std::int64_t>(row));
      const Bytes bytes = draw(random, type, ids.size(), width);
      std::vector<T> values(ids.size() * width);
      for (std::size_t i = 0; i < values.size(); ++i) values[i] = get<T>(bytes.data(), i);
      const gq::AdamStep step{0.001 * (1 + count % 5), 1e-6, 0.9, 0.999, 0.9999, count % 10 == 0 ? 1e-5 : 0};
      digest.add(type, gq::current_rows<T>(own.table, backlog, ids.data(), ids.size(), num_threads).bytes(), values.size());
      if (gq::defer_adam(step, own.table, backlog, ids.data(), values.data(), ids.size(), num_threads)) {
        ++num_deferred;
        continue;
      }
      gq::flush_deferred<T>(own.table, backlog, num_threads);
      gq::step_adam(step, own.table, ids.data(), values.data(), ids.size(), num_threads);
      own.add_to(digest);
    }
    CHECK(num_deferred >= 20);
  }
}

void bags(Random& random, Digest& digest, std::size_t num_threads) {
  Ids bounds;
  for (std::int64_t i = 0; i <= 20; ++i) bounds.push_back(i * (i - 1) / 2);  // Bags of 0 to 19 ids.
  for (const gq::DType type : {gq::DType::f32, gq::DType::f64}) {
    for (const std::size_t width : widths) {
      const Ids ids = draw_ids(random, static_cast<std::size_t>(bounds.back()), 100);
      const Bytes rows = draw(random, type, 100, width), weights = draw(random, type, ids.size(), 1);
      for (const bool weighted : {false, true}) {
        const gq::BagsTask task{type,       rows.data(),   100, width, ids.data(), weighted ? weights.data() : nullptr,
                                ids.size(), bounds.data(), 20};
        digest.add(type, once::sum_bags(task, num_threads).bytes(), task.num_bags * width);
      }
    }
  }
}

/// Widens every 16-bit value, and narrows wider values from across the same range.
template <class S>
void half_precision(Random& random, Digest& digest, std::size_t) {
  const gq::DType type = std::is_same_v<S, gq::F16> ? gq::DType::f16 : gq::DType::bf16;
  for (std::uint32_t bits = 0; bits < 0x10000; ++bits) {
    const double wide = gq::widen<S, double>(gq::bit_cast<S>(static_cast<std::uint16_t>(bits)));
    const double beside = gq::bit_cast<double>(gq::bit_cast<std::uint64_t>(wide) ^ (random.bits() >> 16));
    const S narrowed[] = {gq::narrow<double, S>(beside), gq::narrow<float, S>(static_cast<float>(beside))};
    digest.add(gq::DType::f64, &wide, 1);
    digest.add(type, narrowed, 2);
  }
}

void new_rows(Random& random, Digest& digest, std::size_t) {
  const Ids ids = draw_ids(random, 3, ~std::uint64_t{0}), slots = {2, 0, 1};
  float singles[3 * 67];
  double doubles[3 * 67];
  gq::draw_uniform(7, -0.1, 0.3, ids.data(), slots.data(), 3, singles, 3, 67);
  gq::draw_uniform(7, -0.1, 0.3, ids.data(), slots.data(), 3, doubles, 3, 67);
  digest.add(gq::DType::f32, singles, 3 * 67);
  digest.add(gq::DType::f64, doubles, 3 * 67);
}

struct Case {
  const char* name;
  void (*run)(Random&, Digest&, std::size_t num_threads);
  unsigned long long digest;
};

constexpr Case cases[] = {
    {"merges", merges, 0x2897033232a71c00},
    {"dense merges", dense_merges, 0xf1a45a705f602aca},
    {"row optimizers", row_optimizers<gq::Rule::sgd, gq::Rule::adagrad, gq::Rule::rowwise_adagrad, gq::Rule::adam>,
     0xd102428e1b5fdf2e},
    {"momentum", row_optimizers<gq::Rule::momentum>, 0x633579e557ad219b},
    {"dense Adam, float32", dense_adam<float>, 0xd0bc9bdcc7fd5dcb},
    {"dense Adam, float64", dense_adam<double>, 0x38c532cea99961e1},
    {"bags", bags, 0x0eb99ad4d01f42c9},
    {"float16", half_precision<gq::F16>, 0xf5b646bf6a2939fa},
    {"bfloat16", half_precision<gq::BF16>, 0xc5d621ee12264a56},
    {"new rows", new_rows, 0x7ffde5a8ff3f0699},
};

}  // namespace

int main() {
  bool same = true;
  for (const bool wide : {false, true}) {
    gq::InstructionSet::allow_wide(wide);
    for (const Case& one : cases) {
      Random random(2021);
      Digest digest;
      one.run(random, digest, wide ? 3 : 1);
      const unsigned long long got = digest.value();
      std::printf("%-20s 0x%016llx%s\n", one.name, got, got == one.digest ? "" : " differs");
      same = same && got == one.digest;
    }
  }
  CHECK(same);
}
