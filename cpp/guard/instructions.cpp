/// A fixed workload for each kernel, for counting instructions. See benchmarks/instructions.
///
/// The program prints the compiler, and then the name of each case in the order of measurement. It uses one thread,
/// fixed seeds and explicitly chosen instruction sets, so the counts depend only on the source and the compiler.
///
/// A *block* holds one gradient's sorted ids and rows, and a *log* is a list of blocks. Merging sums a log into a
/// result, and compacting sums a log into one block.
#include <cstdio>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "check.hpp"
#include "gradquorum/adam.hpp"
#include "gradquorum/bags.hpp"
#include "gradquorum/dense.hpp"
#include "gradquorum/keras.hpp"
#include "gradquorum/keyed.hpp"
#include "gradquorum/log.hpp"
#include "gradquorum/table.hpp"

namespace gq = gradquorum;

/// Runs the code whose instructions are counted. The counts are dumped and reset when this function returns.
extern "C" __attribute__((noinline)) void measured(const std::function<void()>& work) {
  work();
  asm volatile("" ::: "memory");  // This prevents a tail call.
}

namespace {

/// The input gradients of a case, and the blocks built from them.
struct Work {
  gq::Spec spec;
  std::size_t width = 0;
  std::vector<std::vector<std::int64_t>> ids;
  std::vector<std::vector<unsigned char>> values;  ///< The raw bytes of each gradient's rows.
  std::vector<gq::Block> blocks;                   ///< They borrow `values`, unless the ids are unsorted.

  std::vector<const gq::Block*> log() const {
    std::vector<const gq::Block*> out;
    for (const gq::Block& block : blocks) out.push_back(&block);
    return out;
  }

  gq::Gradient gradient(std::size_t i, bool zero_copy) const {
    gq::Gradient out;
    out.ids = ids[i].data();
    out.values = values[i].data();
    out.num_rows = ids[i].size();
    out.width = width;
    if (zero_copy) out.keep_alive = std::make_shared<int>(0);
    return out;
  }
};

/// The dimensions of a case.
struct Shape {
  std::size_t num = 8;          ///< Number of gradients.
  std::size_t rows = 2000;      ///< Rows per gradient.
  std::size_t width = 32;       ///< Elements per row.
  std::uint64_t space = 20000;  ///< The exclusive upper bound of the ids.
  bool ascending = true;        ///< Whether the ids are sorted and unique. They are always drawn uniformly.
};

std::vector<std::int64_t> draw_ids(Random& random, const Shape& shape) {
  std::vector<std::int64_t> ids;
  std::uint64_t wanted = shape.rows;
  for (std::uint64_t id = 0; shape.ascending && wanted > 0; ++id) {
    if (random.below(shape.space - id) >= wanted) continue;
    ids.push_back(static_cast<std::int64_t>(id));
    --wanted;
  }
  while (ids.size() < shape.rows) ids.push_back(static_cast<std::int64_t>(random.below(shape.space)));
  return ids;
}

std::vector<unsigned char> draw_values(Random& random, gq::DType type, std::size_t count) {
  std::vector<unsigned char> out(count * gq::item_bytes(type));
  for (std::size_t i = 0; i < count; ++i) {
    const float value = static_cast<float>(random.below(4001)) / 1000.0f - 2.0f;
    const gq::F16 half = gq::float_to_half(value);
    if (type == gq::DType::f16) std::memcpy(out.data() + i * 2, &half, 2);
    else std::memcpy(out.data() + i * 4, &value, 4);
  }
  return out;
}

std::shared_ptr<Work> prepare(gq::DType type, const Shape& shape, gq::Reduction reduction = gq::Reduction::mean) {
  auto work = std::make_shared<Work>();
  work->spec = gq::Spec{type, gq::DType::f32, reduction, 1};
  work->width = shape.width;
  Random random(2021);
  for (std::size_t i = 0; i < shape.num; ++i) {
    work->ids.push_back(draw_ids(random, shape));
    work->values.push_back(draw_values(random, type, shape.rows * shape.width));
  }
  for (std::size_t i = 0; i < shape.num; ++i)
    work->blocks.push_back(gq::make_block(work->spec, work->gradient(i, true)));
  return work;
}

/// Builds a block from each gradient, with copying and the finiteness check.
std::function<void()> making(std::shared_ptr<Work> work) {
  return [work] {
    for (std::size_t i = 0; i < work->ids.size(); ++i) {
      gq::Gradient gradient = work->gradient(i, false);
      gradient.check_finite = true;
      CHECK(gq::make_block(work->spec, gradient).num_rows != 0);
    }
  };
}

std::function<void()> merging(std::shared_ptr<Work> work) {
  return [work] {
    const auto log = work->log();
    CHECK(gq::merge_log(work->spec, log.data(), log.size(), work->width, 8).num_rows != 0);
  };
}

/// Compacts half of the log, and then that result with the rest. The second pass thus reads both single gradients and
/// an earlier sum.
std::function<void()> compacting(std::shared_ptr<Work> work) {
  return [work] {
    auto log = work->log();
    const gq::Block half = gq::compact_log(work->spec, log.data(), log.size() / 2);
    log.erase(log.begin() + 1, log.begin() + static_cast<std::ptrdiff_t>(log.size() / 2));
    log[0] = &half;
    CHECK(gq::compact_log(work->spec, log.data(), log.size()).num_rows != 0);
  };
}

/// Estimates the number of distinct rows after each gradient, as `apply_grad` does.
std::function<void()> estimating(std::shared_ptr<Work> work) {
  return [work] {
    const auto log = work->log();
    for (std::size_t i = 1; i <= log.size(); ++i) CHECK(gq::distinct_bytes(work->spec, log.data(), i) != 0);
  };
}

/// Sums the gradients as dense arrays.
std::function<void()> summing(std::shared_ptr<Work> work) {
  return [work] {
    std::vector<gq::DenseBlock> blocks;
    std::vector<const gq::DenseBlock*> log;
    const std::size_t count = work->ids[0].size() * work->width;
    for (const auto& values : work->values)
      blocks.push_back(gq::make_dense(work->spec, values.data(), count, 1.0, true, nullptr));
    for (const gq::DenseBlock& block : blocks) log.push_back(&block);
    CHECK(gq::merge_dense(work->spec, log.data(), log.size(), count, 8).size() != 0);
  };
}

/// Updates a float32 table with each gradient. With `looks_up`, it only gathers their rows.
std::function<void()> updating(std::shared_ptr<Work> work, gq::Rule rule, bool looks_up = false) {
  const std::size_t num_rows = Shape{}.space;
  const auto arrays = std::make_shared<std::vector<float>>(3 * num_rows * work->width, 1.0f);
  return [=] {
    float* const rows = arrays->data();
    const std::size_t size = num_rows * work->width;
    const gq::Table table{gq::DType::f32, num_rows, work->width, rows, {rows + size, rows + 2 * size}};
    for (std::size_t i = 0; i < work->ids.size(); ++i) {
      const std::vector<std::int64_t>& ids = work->ids[i];
      if (looks_up) CHECK(gq::gather_table(rows, num_rows, 4 * work->width, ids.data(), ids.size(), 1).size() != 0);
      else gq::update_table({rule, 0.01, 1e-8, 1.0, 0.1, 0.001}, table, ids.data(), work->values[i].data(), ids.size(), 1);
    }
  };
}

/// Sums the rows of each gradient's ids into bags of ten, or only groups the ids.
std::function<void()> bagging(std::shared_ptr<Work> work, bool groups) {
  const std::size_t num_rows = Shape{}.space;
  const std::vector<float> rows(num_rows * work->width, 1.0f);
  std::vector<std::int64_t> bounds;
  for (std::size_t i = 0; i <= work->ids[0].size(); i += 10) bounds.push_back(static_cast<std::int64_t>(i));
  return [=] {
    for (const std::vector<std::int64_t>& ids : work->ids) {
      const gq::BagsTask task{gq::DType::f32, rows.data(), num_rows,      work->width,      ids.data(),
                              nullptr,        ids.size(),  bounds.data(), bounds.size() - 1};
      CHECK((groups ? gq::group_ids(ids.data(), ids.size()).size : gq::sum_bags(task, 1).size()) != 0);
    }
  };
}

/// Runs a case twice and measures the second run, when memory and statics are already initialized.
void run(const std::string& name, const std::function<void()>& work) {
  work();
  std::printf("%s\n", name.c_str());
  measured(work);
}

void run_all(gq::DType type, const std::string& suffix) {
  const auto ascending = prepare(type, Shape{});
  const auto raw = prepare(type, Shape{8, 2000, 32, 4000, false});
  const auto full = prepare(type, Shape{8, 1900, 32, 2000, true});
  const auto thin = prepare(type, Shape{8, 20000, 1, 100000, true});
  const auto small = prepare(type, Shape{4000, 64, 8, 1000000, false});
  const auto weighted = prepare(type, Shape{}, gq::Reduction::mean_by_weight);
  run("block, " + suffix, making(ascending));
  run("order with repeats, " + suffix, making(raw));
  run("merge, " + suffix, merging(ascending));
  run("merge of most of a table, " + suffix, merging(full));
  run("merge of thin rows, " + suffix, merging(thin));
  run("merge of many small gradients, " + suffix, merging(small));
  run("merge with weights, " + suffix, merging(weighted));
  run("compaction, " + suffix, compacting(full));
  run("distinct rows, " + suffix, estimating(ascending));
  run("dense sum, " + suffix, summing(ascending));
  if (type != gq::DType::f32) return;
  run("SGD, " + suffix, updating(ascending, gq::Rule::sgd));
  run("SGD with momentum, " + suffix, updating(ascending, gq::Rule::momentum));
  run("Adagrad, " + suffix, updating(ascending, gq::Rule::adagrad));
  run("row-wise Adagrad, " + suffix, updating(ascending, gq::Rule::rowwise_adagrad));
  run("Adam, " + suffix, updating(ascending, gq::Rule::adam));
  run("lookup, " + suffix, updating(ascending, gq::Rule::sgd, true));
  run("Adagrad with repeats, " + suffix, updating(raw, gq::Rule::adagrad));
  run("grouping ids, " + suffix, bagging(raw, true));
  run("summing bags, " + suffix, bagging(raw, false));
}

/// Measures the kernels of keyed tables. The index is three quarters full, and half of the lookups miss.
void run_keyed(const std::string& set) {
  constexpr std::size_t count = 12288, width = 32;
  const gq::KeyCells shape(16384, 1);
  Random random(2021);
  std::vector<std::uint64_t> cells(shape.size());
  std::vector<gq::KeyEntry> entries;
  std::vector<std::int64_t> ids(2 * count), slots, numbers(ids.size()), places(ids.size());
  std::vector<float> rows(count * width);
  for (std::int64_t& id : ids) id = static_cast<std::int64_t>(random.bits());
  for (std::size_t i = 0; i < count; ++i) {
    slots.push_back(static_cast<std::int64_t>(i));
    entries.push_back({ids[i], 0, 1});
  }
  run("adding keys" + set, [&] {
    std::fill(cells.begin(), cells.end(), 0);
    gq::add_keys(shape, cells.data(), ids.data(), slots.data(), count);
  });
  run("finding keys" + set, [&] {
    gq::find_keys(shape, cells.data(), entries.data(), count, ids.data(), ids.size(), 0, numbers.data(), places.data());
  });
  run("drawing rows, float32" + set,
      [&] { gq::draw_uniform(1, -1.0, 2.0, ids.data(), slots.data(), count, rows.data(), count, width); });
  for (std::size_t i = 0; i < ids.size(); i += 2) ids[i] = ids[2 * random.below(16) + 1];
  run("grouping hashes that repeat" + set, [&] { CHECK(gq::group_ids(ids.data(), ids.size()).size == count); });
}

/// Measures dense Adam on a table where each step touches a sixteenth of the rows.
void run_dense_adam(const std::string& set) {
  constexpr std::size_t num_rows = 16384, width = 32, count = num_rows / 16, num_steps = 16;
  std::vector<float> rows(num_rows * width, 1.0f), mean(rows), square(rows), values(count * width, 1.0f);
  std::vector<std::int32_t> last(num_rows);
  std::vector<gq::Plan<float>> plans(num_steps);
  std::vector<std::int64_t> ids(num_rows);
  for (std::size_t i = 0; i < num_rows; ++i) ids[i] = static_cast<std::int64_t>(i % count * 16 + i / count);
  const gq::Table table{gq::DType::f32, num_rows, width, rows.data(), {mean.data(), square.data()}};
  const gq::AdamStep step{0.001, 1e-8, 0.9, 0.999};
  gq::Backlog backlog{last.data(), plans.data(), num_steps, 0};
  run("dense Adam in one pass, float32" + set, [&] { gq::step_adam(step, table, ids.data(), values.data(), count, 1); });
  run("dense Adam with waiting rows, float32" + set, [&] {
    gq::flush_deferred<float>(table, backlog, 1);
    for (std::size_t i = 0; i < num_steps; ++i) CHECK(gq::defer_adam(step, table, backlog, &ids[i * count], values.data(), count, 1));
  });
  run("lookup of waiting rows, float32" + set, [&] { CHECK(gq::current_rows<float>(table, backlog, ids.data(), num_rows, 1).size() != 0); });
}

/// Measures Keras's optimizers on a table where each step touches a sixteenth of the rows, each of them twice.
void run_keras(const std::string& set) {
  constexpr std::size_t num_rows = 16384, width = 32, count = num_rows / 8;
  std::vector<float> rows(num_rows * width), first(rows), second(rows), values(count * width, 1.0f);
  std::vector<std::int64_t> ids(count);
  for (std::size_t i = 0; i < count; ++i) ids[i] = static_cast<std::int64_t>(i * 16 % num_rows);
  const gq::Table table{gq::DType::f32, num_rows, width, rows.data(), {first.data(), second.data()}};
  const gq::keras::Slices<float> gradient(table, ids.data(), values.data(), count);
  std::vector<std::uint64_t> moving(gq::keras::num_line_words(table));
  double first_scale = 1, second_scale = 1;
  bool rows_are_known = false;
  const gq::keras::AdamState state{first_scale, second_scale, moving.data(), rows_are_known};
  run("Keras's Adam, float32" + set, [&] { gq::keras::adam(table, state, gradient, {0.001, 1e-7, 0.9, 0.999}, 1); });
  run("Keras's Adagrad, float32" + set, [&] { gq::keras::adagrad(table, gradient, 0.1f, 1e-7f, 1); });
  run("Keras's weight decay, float32" + set, [&] { gq::keras::decay(table, 1e-5f, 1); });
}

}  // namespace

int main() {
#if defined(__clang__)
  const char* const compiler = "clang " __clang_version__;
#else
  const char* const compiler = "gcc " __VERSION__;
#endif
#if defined(__x86_64__)
  const char* const architecture = "x86_64";
#elif defined(__aarch64__)
  const char* const architecture = "aarch64";
#else
  const char* const architecture = "unknown";
#endif
  std::printf("%s %s\n", compiler, architecture);
  for (const bool wide : {false, true}) {
    if (wide && !gq::InstructionSet::supported()) break;
    gq::InstructionSet::allow_wide(wide);
    const std::string set = wide ? " wide" : "";
    run_all(gq::DType::f32, "float32" + set);
    run_all(gq::DType::f16, "float16" + set);
    run_keyed(set);
    run_dense_adam(set);
    run_keras(set);
  }
  return 0;
}
