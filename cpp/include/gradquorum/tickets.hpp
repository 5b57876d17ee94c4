/// The gradients of one sparse accumulator in one TensorFlow session.
///
/// The *gate*, a stock accumulator, counts gradients and drops stale ones. It sees only their numbers, the *tickets*, and
/// does not report what it drops. So the store infers when a gradient can be freed, from the gate's count and from a lower
/// bound of the gate's step. `tensorflow/session/tickets.py` has the same rules in Python.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <limits>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "gradquorum/block.hpp"

namespace gradquorum {

/// Stores gradients by ticket, and hands them to takes. All methods are thread-safe, and accept any number.
class TicketStore {
 public:
  using Time = std::int64_t;               ///< A reading of the clock. Tickets and takes are named by their times.
  using Shape = std::vector<std::int64_t>;  ///< The shape of a row.

  /// Later than every reading of the clock.
  static constexpr Time never = std::numeric_limits<Time>::max();

  /// No gradient is late for this step.
  static constexpr std::int64_t unknown_step = std::numeric_limits<std::int64_t>::min();

  /// A stored gradient.
  struct Held {
    Block block;                     ///< The sorted ids and the rows.
    std::optional<Shape> row_shape;  ///< Missing for an empty gradient of shape [0].
    bool is_late = false;            ///< Whether its step was below the gate's at the offer.
    bool seems_counted = false;      ///< Whether the gate's count rose while it got the ticket.
    Time arrived = never;            ///< When the ticket was known to have passed the gate, or to have been lost.
    Time gone_after = never;         ///< The gradient is freed once no take that began before this time waits.
  };

  /// Gradients in the order of summation. Moving one between two such maps allocates nothing.
  using Round = std::map<Time, Held>;

  /// Returns a time that is unique in this process, and is no ticket of the store in Python.
  static Time now() {
    static std::atomic<Time> clock{Time{1} << 48};
    return ++clock;
  }

  /// Stores a gradient, and returns its ticket. Throws std::bad_alloc without side effects.
  Time offer(Block block, std::optional<Shape> row_shape, std::int64_t local_step) {
    const std::lock_guard<std::mutex> lock(mutex_);
    const bool is_late = local_step < min_step_;
    return held_.emplace(now(), Held{std::move(block), std::move(row_shape), is_late}).first->first;
  }

  /// Records whether the gate's count rose while it got a ticket, and frees the gradient if it is surely stale.
  /// `is_exposed` means that the program may set the gate's step without `note_step`.
  void settle(Time ticket, bool has_risen, bool is_exposed = false) noexcept {
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto found = held_.find(ticket);
    if (found == held_.end()) return;
    // A take resets the count too, so the count proves nothing if one has waited since the offer.
    const bool is_quiet = oldest_wait() == never && last_wait_ended_ < ticket;
    const bool is_late = found->second.is_late && step_noted_ < ticket && !is_exposed;
    if (!has_risen && (is_quiet || is_late)) {
      held_.erase(found);
      return;
    }
    found->second.seems_counted = has_risen;
    found->second.arrived = std::min(found->second.arrived, now());
  }

  /// Records the gate's step. Call this with `unknown_step` before the step is set, and with the new step afterwards.
  void note_step(std::int64_t step) noexcept {
    const std::lock_guard<std::mutex> lock(mutex_);
    min_step_ = step;
    step_noted_ = now();
  }

  /// Records that a ticket can no longer reach the gate, because its run has finished with it or has failed.
  void end_offer(Time ticket) noexcept {
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto found = held_.find(ticket);
    if (found != held_.end()) found->second.arrived = std::min(found->second.arrived, now());
  }

  /// Returns the row shape of the gradients that the gate seems to have counted, if it is known.
  std::optional<Shape> row_shape() const {
    const std::lock_guard<std::mutex> lock(mutex_);
    for (auto one = held_.rbegin(); one != held_.rend(); ++one)
      if (one->second.seems_counted && one->second.row_shape) return one->second.row_shape;
    return {};
  }

  /// Begins a take. Returns its number, and whether it gets an interrupted take's round instead of waiting at the gate.
  /// Throws std::bad_alloc without side effects.
  std::pair<Time, bool> begin_take(bool may_get_round) {
    Rounds spare{{0, std::make_shared<Round>()}};  // The tickets leave the gate only once, so `claim` must not fail.
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto take = takes_.emplace(now(), Take{}).first;
    take->second.is_waiting = !may_get_round || undelivered_.empty();
    Rounds& from = take->second.is_waiting ? spare : undelivered_;
    take->second.round = from.extract(from.begin());
    return {take->first, !take->second.is_waiting};
  }

  /// Returns a take's round. If the take has waited, its tickets form a new round, and it gets the oldest one.
  /// Throws std::runtime_error if the take or a ticket is unknown.
  std::shared_ptr<const Round> claim(Time number, const Time* tickets, std::size_t num_tickets) {
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto found = takes_.find(number);
    if (found == takes_.end()) throw std::runtime_error("take_grad: the take has not begun in this session");
    Take& take = found->second;
    if (!take.is_waiting) return take.round.mapped();
    Round& round = *take.round.mapped();
    for (std::size_t i = 0; i < num_tickets; ++i) round.insert(held_.extract(tickets[i]));
    // The take has advanced the gate's step. That counts only if it surely happened after the step was last set.
    const Time served_after = round.empty() ? number : std::max(number, round.rbegin()->first);
    if (step_noted_ < served_after) advance_step();
    // The gate is empty. So an earlier gradient that is still here was stale, or belongs to another waiting take.
    const Time served = take.round.key() = now();
    for (auto& [ticket, held] : held_)
      if (held.arrived < number) held.gone_after = std::min(held.gone_after, served);
    end_wait(take);
    if (const std::size_t num_missing = num_tickets - round.size(); num_missing != 0) {
      takes_.erase(found);
      throw std::runtime_error("take_grad: " + std::to_string(num_missing) + " of " + std::to_string(num_tickets) +
                               " gradients are missing from this process; the session must run in the process that "
                               "built the graph");
    }
    undelivered_.insert(std::move(take.round));
    take.round = undelivered_.extract(undelivered_.begin());
    return take.round.mapped();
  }

  /// Ends a take, unless it has ended. A round that was not delivered is kept for the next take.
  void end_take(Time number, bool is_delivered) noexcept {
    decltype(takes_)::node_type ended;  // The round is freed after the lock is released.
    const std::lock_guard<std::mutex> lock(mutex_);
    ended = takes_.extract(number);
    if (ended.empty()) return;
    if (ended.mapped().is_waiting) end_wait(ended.mapped());
    else if (!is_delivered) undelivered_.insert(std::move(ended.mapped().round));
  }

  /// Returns the number of gradients that are neither taken nor known to be dropped, and the number of waiting takes.
  std::pair<std::size_t, std::size_t> count() const {
    const std::lock_guard<std::mutex> lock(mutex_);
    const auto is_waiting = [](const auto& take) { return take.second.is_waiting; };
    return {held_.size(), static_cast<std::size_t>(std::count_if(takes_.begin(), takes_.end(), is_waiting))};
  }

 private:
  using Rounds = std::map<Time, std::shared_ptr<Round>>;  ///< Rounds by the time at which they left the gate.

  /// A take that has begun and has not ended.
  struct Take {
    bool is_waiting = true;   ///< Whether it may still get tickets from the gate.
    Rounds::node_type round;  ///< Its round, which has no gradients while it waits.
  };

  /// Returns when the oldest waiting take began, or `never`.
  Time oldest_wait() const {
    for (const auto& [began, take] : takes_)
      if (take.is_waiting) return began;
    return never;
  }

  /// Adds 1 to a known step. The gate's step overflows after the highest one.
  void advance_step() {
    const bool is_known = min_step_ != unknown_step && min_step_ != std::numeric_limits<std::int64_t>::max();
    min_step_ = is_known ? min_step_ + 1 : unknown_step;
  }

  /// Records that a take has stopped waiting, and frees the gradients that no take can return anymore.
  void end_wait(Take& take) {
    take.is_waiting = false;
    last_wait_ended_ = now();
    const Time oldest = oldest_wait();
    for (auto one = held_.begin(); one != held_.end();)
      one = one->second.gone_after < oldest ? held_.erase(one) : std::next(one);
  }

  mutable std::mutex mutex_;    ///< Guards all other members. No arithmetic runs under it.
  Round held_;                  ///< The gradients that no take has claimed.
  std::map<Time, Take> takes_;  ///< The takes by number.
  Rounds undelivered_;          ///< The rounds of interrupted takes.
  Time last_wait_ended_ = 0;    ///< When a take last stopped waiting.
  std::int64_t min_step_ = 0;   ///< The gate's step is at least this high.
  Time step_noted_ = 0;         ///< When `note_step` was last called.
};

}  // namespace gradquorum
