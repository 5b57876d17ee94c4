/// Checks dense Adam's kernels: deferred updates must match updates of all rows, and a sparse gradient must give the
/// same update as its dense equivalent.
#pragma once

#include "gradquorum/adam.hpp"
#include "table_model.hpp"

/// Three copies of a table, which get deferred updates, full updates and dense gradients respectively.
template <class T>
class AdamCheck {
 public:
  AdamCheck(std::size_t num_rows, std::size_t width, std::size_t capacity, std::size_t num_threads)
      : last_(num_rows), plans_(capacity), backlog_{last_.data(), plans_.data(), capacity, 0}, num_threads_(num_threads) {
    const std::vector<T> zeros(num_rows * width);
    dense_ = passed_ = deferred_ = Arrays<T>{num_rows, width, std::vector<T>(zeros.size(), 1), zeros, zeros};
  }

  /// Runs one step with values from `draw`. Invalid ids must be rejected.
  template <class Draw>
  void step(const gq::AdamStep& step, const std::vector<std::int64_t>& ids, Draw&& draw) {
    const std::size_t width = dense_.width, count = ids.size();
    std::vector<T> values(count * width), whole(dense_.rows.size());
    for (T& value : values) value = static_cast<T>(draw());
    bool valid = true;
    for (std::size_t i = 0; i < count && valid; ++i) {
      const auto row = static_cast<std::size_t>(ids[i]);
      valid = row < dense_.num_rows && (i == 0 || ids[i - 1] < ids[i]);
      if (valid) std::copy_n(values.data() + i * width, width, whole.data() + row * width);
    }
    const auto pass = [&](Arrays<T>& arrays) { gq::step_adam(step, table(arrays), ids.data(), values.data(), count, num_threads_); };
    CHECK(valid == accepts([&] { pass(passed_); }));
    CHECK(valid == accepts([&] {
            if (gq::defer_adam(step, table(deferred_), backlog_, ids.data(), values.data(), count, num_threads_)) return;
            flush_deferred();
            pass(deferred_);
          }));
    if (valid) gq::step_adam(step, table(dense_), whole.data(), num_threads_);
    const std::vector<std::int64_t> twice(2, static_cast<std::int64_t>(count));
    CHECK((count < dense_.num_rows) ==
          accepts([&] { gq::flush_deferred_rows<T>(table(deferred_), backlog_, twice.data(), 2); }));
  }

  /// Returns the largest error that the deferred updates caused.
  double finish() {
    flush_deferred();
    CHECK(same_numbers(passed_.rows, dense_.rows) && same_numbers(passed_.a, dense_.a) && same_numbers(passed_.b, dense_.b));
    double largest = 0;
    for (std::size_t i = 0; i < dense_.rows.size(); ++i) {
      const double difference = std::abs(deferred_.rows[i] - dense_.rows[i]);
      largest = std::isnan(difference) ? HUGE_VAL : std::max(largest, difference);
    }
    return largest;
  }

 private:
  static gq::Table table(Arrays<T>& x) {
    return {sizeof(T) == 4 ? gq::DType::f32 : gq::DType::f64, x.num_rows, x.width, x.rows.data(), {x.a.data(), x.b.data()}};
  }

  template <class Call>
  static bool accepts(Call&& call) {
    try {
      call();
    } catch (const std::logic_error&) {
      return false;
    }
    return true;
  }

  /// Brings the table up to date, and checks that a lookup beforehand gave bitwise identical rows.
  void flush_deferred() {
    std::vector<std::int64_t> all(dense_.num_rows);
    for (std::size_t i = 0; i < all.size(); ++i) all[i] = static_cast<std::int64_t>(i);
    const gq::Buffer rows = gq::current_rows<T>(table(deferred_), backlog_, all.data(), all.size(), num_threads_);
    gq::flush_deferred<T>(table(deferred_), backlog_, num_threads_);
    CHECK(same_numbers(deferred_.rows, std::vector<T>(rows.as<T>(), rows.as<T>() + deferred_.rows.size())));
  }

  Arrays<T> dense_, passed_, deferred_;
  std::vector<std::int32_t> last_;
  std::vector<gq::Plan<T>> plans_;
  gq::Backlog backlog_;
  std::size_t num_threads_;
};
