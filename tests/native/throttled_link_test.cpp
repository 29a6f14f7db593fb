// Tests RateLimit, alone and in engines. A test bounds times from below only: a busy machine is slow.
#include <gtest/gtest.h>

#include <vector>

#include "atoll/net/rate_limit.h"
#include "certificates.h"
#include "island.h"

namespace atoll_core::testing {
namespace throttled_link_test {

constexpr double kRate = 1e6;

// Lets greedy senders write for a second, waking them every `step`. Returns the bytes of each.
std::vector<double> send_for_a_second(RateLimit& limit, std::size_t senders, Nanos step) {
  std::vector<Turn> turns(senders);
  std::vector<double> sent(senders);
  for (Nanos now = kSecond; now < 2 * kSecond; now += step) {
    for (std::size_t i = 0; i < senders; ++i) {
      while (const std::size_t bytes = limit.allowance(turns[i], 1 << 20, now)) {
        turns[i].spend(bytes);
        sent[i] += static_cast<double>(bytes);
      }
    }
  }
  return sent;
}

TEST(RateLimit, IsReachedAndSharedEvenlyEvenIfSendersWakeLate) {
  for (const Nanos step : {kMillisecond, 20 * kMillisecond}) {
    RateLimit limit;
    limit.set(kRate);
    const std::vector<double> sent = send_for_a_second(limit, 4, step);
    const double total = sent[0] + sent[1] + sent[2] + sent[3];
    EXPECT_NEAR(total, kRate * RateLimit::kPayloadShare, 0.03 * kRate);
    EXPECT_LT(total, kRate);
    for (const double one : sent) EXPECT_NEAR(one, total / 4, 0.03 * kRate);
  }
}

TEST(RateLimit, LetsAHeartbeatWaitForOneTurnOfEachOtherSender) {
  RateLimit limit;
  limit.set(kRate);
  send_for_a_second(limit, 4, kMillisecond);
  Turn heartbeat;
  EXPECT_EQ(limit.allowance(heartbeat, 48, 2 * kSecond), 0u);
  EXPECT_LE(heartbeat.at, 2 * kSecond + 5 * RateLimit::kTurn);
  EXPECT_EQ(limit.allowance(heartbeat, 48, heartbeat.at), 48u);
  limit.set(0);
  EXPECT_EQ(limit.allowance(heartbeat, 1 << 30, 0), 1u << 30);
}

// Sums vectors of `bytes` and returns the time taken. Each side sends `bytes`.
Nanos time_of_sum(Island& a, Island& b, std::size_t bytes) {
  const std::vector<float> in(bytes / sizeof(float), 1);
  std::vector<float> out_a(in.size());
  std::vector<float> out_b(in.size());
  const Nanos began = monotonic_now();
  const OpId first = a.all_reduce(in, out_a);
  const OpId second = b.all_reduce(in, out_b);
  EXPECT_EQ(a.code(first), Code::ok);
  EXPECT_EQ(b.code(second), Code::ok);
  EXPECT_EQ(out_a, std::vector<float>(in.size(), 2));
  EXPECT_EQ(out_b, out_a);
  return monotonic_now() - began;
}

class ThrottledLink : public OverEachTransport {};
INSTANTIATE_TEST_SUITE_P(Over, ThrottledLink, kEachTransport, transport_label);

TEST_P(ThrottledLink, SendsNoFasterThanItsLimitWithAndWithoutWorkers) {
  Identity job = authority("job");
  Identity member{"member", {.issuer = &job}};
  for (const unsigned threads : {1u, 3u}) {
    Atoll atoll(2, [&](EngineOptions& options) {
      options.threads = threads;
      if (!GetParam()) options.tls = tls_of(member, job);
    });
    atoll[0].engine->limit_rate(20e6);
    EXPECT_GE(time_of_sum(atoll[0], atoll[1], 8'000'000), 380 * kMillisecond);
  }
}

TEST_P(ThrottledLink, StaysUpWhileOneFrameTakesLongerThanTheSilence) {
  Atoll atoll(2, [](EngineOptions& options) {
    options.heartbeat = 100 * kMillisecond;
    options.silence = kSecond;
  });
  atoll[0].engine->limit_rate(40e3);
  EXPECT_GE(time_of_sum(atoll[0], atoll[1], 64'000), 1500 * kMillisecond);
  expect_no_link_down(atoll[1]);
}

TEST_P(ThrottledLink, IsFreeWhenExemptOrWhenTheLimitIsLifted) {
  Atoll atoll(2);
  atoll[0].engine->limit_rate(10e3, {atoll[1].id});  // the sum would take 400 s
  time_of_sum(atoll[0], atoll[1], 4'000'000);
  atoll[0].engine->limit_rate(10e3);
  const std::vector<float> in(1'000'000, 1);
  std::vector<float> out_a(in.size());
  std::vector<float> out_b(in.size());
  const OpId first = atoll[0].all_reduce(in, out_a);
  const OpId second = atoll[1].all_reduce(in, out_b);
  EXPECT_FALSE(atoll[1].engine->wait(second, 200 * kMillisecond));
  atoll[0].engine->limit_rate(0);
  EXPECT_EQ(atoll[0].code(first), Code::ok);
  EXPECT_EQ(atoll[1].code(second), Code::ok);
}

TEST_P(ThrottledLink, GoesOnAfterAnOpIsAbortedWhileItWaits) {
  Atoll atoll(2);
  atoll[0].engine->limit_rate(200e3);
  {
    const std::vector<float> in(1'000'000, 1);
    std::vector<float> out_a(in.size());
    std::vector<float> out_b(in.size());
    const OpId first = atoll[0].all_reduce(in, out_a);
    const OpId second = atoll[1].all_reduce(in, out_b);
    EXPECT_FALSE(atoll[1].engine->wait(second, 100 * kMillisecond));
    atoll[0].engine->abort(first);
    atoll[0].engine->limit_rate(20e6);
    EXPECT_EQ(atoll[0].code(first), Code::aborted);
    EXPECT_EQ(atoll[1].code(second), Code::aborted);
  }
  time_of_sum(atoll[0], atoll[1], 4'000);
}

TEST_P(ThrottledLink, IsProbedAsNoFasterThanItsLimit) {
  Atoll atoll(2);
  atoll[0].engine->limit_rate(kRate);
  const Outcome outcome = atoll[0].finish(atoll[0].engine->probe(atoll[1].id, {}).value());
  EXPECT_EQ(outcome.code, Code::ok);
  EXPECT_GT(outcome.bytes_per_s, 0);
  EXPECT_LE(outcome.bytes_per_s, kRate);
}

TEST(ThrottledRelay, ForwardsNoFasterThanItsLimit) {
  EngineOptions choosing = options_of(1);
  choosing.connections = 0;  // max_connections bounds only the engine's own choice
  Island a(choosing), b(2), relay(3);
  a.connect_to(relay);
  b.connect_to(relay);
  b.engine->expect(a.id);
  relay.engine->carry(a.id, b.id, Ticket{1});
  relay.engine->limit_rate(10e6);
  a.engine->dial(b.id, {{"127.0.0.1", relay.engine->port()}}, relay.id, Ticket{1}, {}, 1);
  a.await_up(b.id);
  b.await_up(a.id);
  EXPECT_EQ(a.link_stats(b.id).connections, 1u);
  install_pair(a, b);
  EXPECT_GE(time_of_sum(a, b, 2'000'000), 380 * kMillisecond);
}

TEST(FixedPort, IsFreeOnceTheEngineIsClosed) {
  Island first(1), other(2);
  other.connect_to(first);
  first.engine->close();
  EngineOptions options = options_of(3);
  options.bind_port = first.engine->port();
  Island second(options);
  other.connect_to(second);
}

TEST(FixedPort, IsFoundOnItsHostUnderThePortThatItAdvertises) {
  const TransportChoice shared_memory(true);
  Island router(3), dialler(2);  // the router holds the outside port, and forwards nothing
  EngineOptions options = options_of(1);
  options.advertised_port = router.engine->port();
  Island mapped(options);
  mapped.engine->expect(dialler.id);
  dialler.engine->dial(mapped.id, "127.0.0.1", options.advertised_port);
  dialler.await_up(mapped.id);
  EXPECT_EQ(dialler.link_stats(mapped.id).transport, Transport::shm);
}

}  // namespace throttled_link_test
}  // namespace atoll_core::testing
