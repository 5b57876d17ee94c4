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
Time offer(TicketStore& store, double weight) {
  Block block;
  block.weight = weight;
  block.owned = gradquorum::Buffer(64);
  return store.offer(std::move(block), TicketStore::Shape{1});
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

/// Workers and takers share a model of the gate. Some gradients are stale, and some takes are interrupted.
void test_threads_deliver_each_accepted_gradient_once() {
  TicketStore store;
  std::mutex mutex;
  std::vector<Time> gate;
  double accepted = 0, delivered = 0;
  const auto locked = [&mutex](auto&& function) {
    const std::lock_guard<std::mutex> lock(mutex);
    return function();
  };
  const auto apply = [&](double weight, bool is_stale) {
    const Time ticket = offer(store, weight);
    const std::size_t before = locked([&] { return gate.size(); });
    if (!is_stale) locked([&] { gate.push_back(ticket); accepted += weight; });
    store.settle(ticket, locked([&] { return gate.size(); }) > before);
    store.end_offer(ticket);
  };
  const auto take_all = [&](bool is_delivered) {
    const auto [number, has_round] = store.begin_take(true);
    const std::vector<Time> tickets = has_round ? std::vector<Time>() : locked([&] { return std::exchange(gate, {}); });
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
        else apply(static_cast<double>(random.below(1000)), random.one_in(4));
      }
    });
  for (std::thread& thread : threads) thread.join();
  apply(1, false);
  while (take_all(true)) continue;
  CHECK(delivered == accepted && store.count().first == 0 && store.count().second == 0);
}

}  // namespace

int main() {
  test_stale_gradient_is_freed_at_once_unless_a_take_has_waited();
  test_stale_gradient_is_freed_once_no_take_can_have_its_ticket();
  test_ticket_on_its_way_to_the_gate_is_kept_until_its_run_ends();
  test_interrupted_round_goes_to_a_waiting_take_first();
  test_unknown_numbers_throw();
  test_threads_deliver_each_accepted_gradient_once();
}
