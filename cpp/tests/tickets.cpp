/// Tests the store of a TensorFlow session: which gradients it frees, and that threads lose and repeat none.
#include "gradquorum/tickets.hpp"

#include <thread>
#include <vector>

#include "check.hpp"

using gradquorum::Block;
using gradquorum::TicketStore;
using Time = TicketStore::Time;

namespace {

/// Offers a gradient that is known by its weight.
Time offer(TicketStore& store, double weight, std::int64_t step = std::int64_t{1} << 40) {
  Block block;
  block.weight = weight;
  block.owned = gradquorum::Buffer(64);
  return store.offer(std::move(block), TicketStore::Shape{1}, step);
}

double total_of(const TicketStore::Round& round) {
  double total = 0;
  for (const auto& [ticket, held] : round) total += held.block.weight;
  return total;
}

/// Runs a take that gets one ticket, and returns its round's total.
double take(TicketStore& store, Time ticket, bool is_delivered = true) {
  const Time number = store.begin_take(true).first;
  const double total = total_of(*store.claim(number, &ticket, 1));
  store.end_take(number, is_delivered);
  return total;
}

void test_stale_gradient_is_freed_at_once_unless_a_take_has_waited() {
  TicketStore store;
  store.settle(offer(store, 1), false);
  CHECK(store.count().first == 0);
  const Time ticket = offer(store, 2), number = store.begin_take(true).first;
  store.settle(ticket, false);  // The take may have reset the count.
  CHECK(total_of(*store.claim(number, &ticket, 1)) == 2);
}

/// Returns whether a gradient is freed at once if the count does not rise while a take waits.
bool is_freed_during_a_wait(TicketStore& store, std::int64_t step, bool is_exposed = false) {
  const std::size_t before = store.count().first;
  const Time number = store.begin_take(true).first;
  store.settle(offer(store, 1, step), false, is_exposed);
  store.end_take(number, false);
  return store.count().first == before;
}

void test_gradient_below_the_known_step_is_freed_while_a_take_waits() {
  TicketStore store;
  CHECK(is_freed_during_a_wait(store, -1) && !is_freed_during_a_wait(store, 0));
  take(store, offer(store, 1));
  CHECK(is_freed_during_a_wait(store, 0) && !is_freed_during_a_wait(store, 1));
  store.note_step(9);
  CHECK(is_freed_during_a_wait(store, 8) && !is_freed_during_a_wait(store, 9));
  CHECK(!is_freed_during_a_wait(store, 8, /*is_exposed=*/true));
}

void test_step_stays_unknown_until_it_is_noted() {
  for (const std::int64_t step : {TicketStore::unknown_step, std::numeric_limits<std::int64_t>::max()}) {
    TicketStore store;
    store.note_step(step);
    take(store, offer(store, 1));
    CHECK(!is_freed_during_a_wait(store, TicketStore::unknown_step));
  }
}

void test_late_gradient_is_kept_if_the_step_is_set_on_its_way_to_the_gate() {
  TicketStore store;
  const Time number = store.begin_take(true).first, ticket = offer(store, 7, -1);
  store.note_step(TicketStore::unknown_step);
  store.settle(ticket, false);
  CHECK(total_of(*store.claim(number, &ticket, 1)) == 7);
}

void test_take_that_may_have_been_served_before_the_step_was_set_does_not_advance_it() {
  TicketStore store;
  const Time early = store.begin_take(true).first, late = store.begin_take(true).first, before = offer(store, 1);
  store.note_step(5);
  store.claim(early, &before, 1);
  CHECK(!is_freed_during_a_wait(store, 5));
  const Time after = offer(store, 1);
  store.claim(late, &after, 1);
  CHECK(is_freed_during_a_wait(store, 5));
}

void test_stale_gradient_is_freed_once_no_take_can_have_its_ticket() {
  TicketStore store;
  const Time slow = store.begin_take(true).first;
  store.settle(offer(store, 100), false);
  CHECK(take(store, offer(store, 1)) == 1 && store.count().first == 1);
  store.end_take(slow, false);
  CHECK(store.count().first == 0 && store.count().second == 0);
}

void test_ticket_on_its_way_to_the_gate_is_kept_until_its_run_ends() {
  TicketStore store;
  const Time ticket = offer(store, 7);
  CHECK(take(store, offer(store, 1)) == 1 && store.count().first == 1);
  store.end_offer(ticket);
  CHECK(take(store, offer(store, 1)) == 1 && store.count().first == 0);
}

void test_interrupted_round_goes_to_a_waiting_take_first() {
  TicketStore store;
  const Time waiting = store.begin_take(true).first;
  CHECK(take(store, offer(store, 1), /*is_delivered=*/false) == 1);
  const Time ticket = offer(store, 2);
  CHECK(total_of(*store.claim(waiting, &ticket, 1)) == 1);
  CHECK(!store.begin_take(false).second);
  const auto [next, has_round] = store.begin_take(true);
  CHECK(has_round && total_of(*store.claim(next, nullptr, 0)) == 2);
}

void test_unknown_numbers_throw() {
  TicketStore store;
  const Time ticket = offer(store, 1), twice[] = {ticket, ticket};
  for (const Time number : {store.begin_take(true).first, Time{5}}) {
    bool has_thrown = false;
    try {
      store.claim(number, twice, 2);
    } catch (const std::runtime_error&) {
      has_thrown = true;
    }
    CHECK(has_thrown);
    store.end_take(number, false);
  }
  CHECK(!store.begin_take(true).second);
}

/// Workers and takers share a model of the gate. Some gradients are stale, some takes are interrupted, and the step is set.
void test_threads_deliver_each_accepted_gradient_once() {
  TicketStore store;
  std::mutex mutex, setting;
  std::vector<Time> gate;
  std::int64_t gate_step = 0;
  double accepted = 0, delivered = 0;
  const auto locked = [&mutex](auto&& function) {
    const std::lock_guard<std::mutex> lock(mutex);
    return function();
  };
  const auto apply = [&](double weight, std::int64_t lag) {
    const std::int64_t step = locked([&] { return gate_step; }) - lag;
    const Time ticket = offer(store, weight, step);
    const std::size_t before = locked([&] { return gate.size(); });
    locked([&] {
      if (step < gate_step) return;
      gate.push_back(ticket);
      accepted += weight;
    });
    store.settle(ticket, locked([&] { return gate.size(); }) > before);
    store.end_offer(ticket);
  };
  const auto set_step = [&](std::int64_t step) {
    const std::lock_guard<std::mutex> lock(setting);
    store.note_step(TicketStore::unknown_step);
    locked([&] { gate_step = step; });
    store.note_step(step);
  };
  const auto empty_gate = [&] {
    gate_step += !gate.empty();
    return std::exchange(gate, {});
  };
  const auto take_all = [&](bool is_delivered) {
    const auto [number, has_round] = store.begin_take(true);
    const std::vector<Time> tickets = has_round ? std::vector<Time>() : locked(empty_gate);
    const bool is_served = has_round || !tickets.empty();
    const double total = is_served ? total_of(*store.claim(number, tickets.data(), tickets.size())) : 0;
    if (is_delivered) locked([&] { delivered += total; });
    store.end_take(number, is_delivered);
    return is_served;
  };
  std::vector<std::thread> threads;
  for (std::uint64_t seed = 0; seed < 6; ++seed)
    threads.emplace_back([&, seed] {
      Random random(seed);
      for (int i = 0; i < 5000; ++i) {
        if (random.one_in(4)) take_all(!random.one_in(3));
        else if (random.one_in(20)) set_step(static_cast<std::int64_t>(random.below(8)));
        else apply(static_cast<double>(random.below(1000)), random.one_in(4));
      }
    });
  for (std::thread& thread : threads) thread.join();
  apply(1, 0);
  while (take_all(true)) continue;
  CHECK(delivered == accepted && store.count().first == 0 && store.count().second == 0);
}

}  // namespace

int main() {
  test_stale_gradient_is_freed_at_once_unless_a_take_has_waited();
  test_gradient_below_the_known_step_is_freed_while_a_take_waits();
  test_step_stays_unknown_until_it_is_noted();
  test_late_gradient_is_kept_if_the_step_is_set_on_its_way_to_the_gate();
  test_take_that_may_have_been_served_before_the_step_was_set_does_not_advance_it();
  test_stale_gradient_is_freed_once_no_take_can_have_its_ticket();
  test_ticket_on_its_way_to_the_gate_is_kept_until_its_run_ends();
  test_interrupted_round_goes_to_a_waiting_take_first();
  test_unknown_numbers_throw();
  test_threads_deliver_each_accepted_gradient_once();
}
