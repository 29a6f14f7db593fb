// Tests that a link survives lost connections without changing any result.
#include <gtest/gtest.h>
#include <signal.h>

#include <cstdio>
#include <fstream>
#include <random>
#include <string>
#include <vector>

#include "certificates.h"
#include "island.h"
#include "proxy.h"
#include "raw_peer.h"

namespace atoll_core::testing {
namespace repair_test {

std::vector<float> values_of(unsigned seed, std::size_t count) {
  std::mt19937 random(seed);
  std::vector<float> values(count);
  for (float& value : values) {
    value = static_cast<float>(random()) / 1e6f - 2'000;
  }
  return values;
}

// `young` dials `old` through a proxy.
struct Pair {
  explicit Pair(const Proxy::Faults& faults, const std::function<void(EngineOptions&)>& adjust = {})
      : old(adjusted(1, adjust)), young(adjusted(2, adjust)), proxy(old.engine->port(), faults) {
    old.engine->expect(young.id);
    young.engine->dial(old.id, "127.0.0.1", proxy.port());
    old.await_up(young.id);
    young.await_up(old.id);
    install_pair(old, young);
  }
  static EngineOptions adjusted(unsigned number,
                                const std::function<void(EngineOptions&)>& adjust) {
    EngineOptions options = options_of(number);
    options.heartbeat = 50 * kMillisecond;
    options.repair_grace = 10 * kSecond;
    if (adjust) {
      adjust(options);
    }
    return options;
  }
  // Runs concurrent all-reduces on several channels with both plans, and checks the exact sums.
  void reduce(unsigned seed, std::size_t count) {
    constexpr Channel kChannels = 3;
    std::vector<std::vector<float>> in_old;
    std::vector<std::vector<float>> in_young;
    std::vector<std::vector<float>> out_old(kChannels, std::vector<float>(count));
    std::vector<std::vector<float>> out_young(kChannels, std::vector<float>(count));
    std::vector<std::pair<OpId, OpId>> ops;
    for (Channel channel = 0; channel < kChannels; ++channel) {
      in_old.push_back(values_of(seed * 10 + channel, count));
      in_young.push_back(values_of(seed * 10 + channel + 5, count));
    }
    for (Channel channel = 0; channel < kChannels; ++channel) {
      const Plan plan = channel % 2 == 0 ? Plan::ring : Plan::direct;
      const OpId first = old.all_reduce(in_old[channel], out_old[channel], plan, channel);
      const OpId second = young.all_reduce(in_young[channel], out_young[channel], plan, channel);
      ops.emplace_back(first, second);
    }
    for (Channel channel = 0; channel < kChannels; ++channel) {
      EXPECT_EQ(old.code(ops[channel].first), Code::ok);
      EXPECT_EQ(young.code(ops[channel].second), Code::ok);
      std::vector<float> sum(count);
      for (std::size_t i = 0; i < count; ++i) {
        sum[i] = in_old[channel][i] + in_young[channel][i];
      }
      EXPECT_TRUE(out_old[channel] == sum);
      EXPECT_TRUE(out_young[channel] == sum);
    }
  }
  void expect_repaired(int min_cuts) {
    EXPECT_GE(proxy.cuts(), min_cuts);
    expect_no_link_down(old);
    expect_no_link_down(young);
    EXPECT_GE(old.link_stats(young.id).repairs, 1u);
    EXPECT_GE(young.link_stats(old.id).repairs, 1u);
    EXPECT_EQ(old.engine->stats().protocol_errors + young.engine->stats().protocol_errors, 0u);
    EXPECT_EQ(old.engine->stats().core.ops_rerun, 0u);
  }

  Island old;
  Island young;
  Proxy proxy;
};

class Cuts : public ::testing::TestWithParam<std::tuple<unsigned, int, unsigned>> {};

TEST_P(Cuts, DoNotChangeAllReduceResults) {
  const auto [connections, cut_all_every, threads] = GetParam();
  Pair pair({.seed = connections * 7u, .cut_every = 1u << 20, .cut_all_every = cut_all_every},
            [count = connections, workers = threads](EngineOptions& options) {
              options.connections = count;
              options.threads = workers;
            });
  for (unsigned round = 0; round < 6; ++round) {
    pair.reduce(round, 700'001);
  }
  pair.expect_repaired(10);
}

INSTANTIATE_TEST_SUITE_P(OneTwoFour, Cuts,
                         ::testing::Combine(::testing::Values(1u, 2u, 4u),
                                            ::testing::Values(0, 1, 3), ::testing::Values(1u, 3u)));

TEST(Repair, WorksOverTls) {
  const Identity job = authority("job");
  const Identity member("member", {.issuer = &job});
  for (const unsigned threads : {1u, 3u}) {
    Pair pair({.seed = 5, .cut_every = 1u << 20, .cut_all_every = 4}, [&](EngineOptions& options) {
      options.tls = tls_of(member, job);
      options.threads = threads;
    });
    for (unsigned round = 0; round < 2; ++round) {
      pair.reduce(round, 700'001);
    }
    pair.expect_repaired(5);
  }
}

// Checksums apply to both directions if one side asks. A damaged frame costs only its connection.
TEST(Repair, DamagedFramesAreNoticedAndSentAgain) {
  Proxy::Faults faults{.seed = 11};
  faults.corrupt_every = 40;
  Pair pair(faults, [](EngineOptions& options) { options.checksums = options.self == id_of(2); });
  for (unsigned round = 0; round < 4; ++round) {
    pair.reduce(round, 700'001);
  }
  EXPECT_GE(pair.proxy.corruptions(), 5);
  EXPECT_GE(pair.old.link_stats(pair.young.id).damaged_frames, 1u);
  EXPECT_GE(pair.young.link_stats(pair.old.id).damaged_frames, 1u);
  pair.expect_repaired(0);
}

TEST(Repair, AStateFetchSurvivesCuts) {
  Pair pair({.seed = 9, .cut_every = 1u << 20, .cut_all_every = 3});
  std::vector<float> state = values_of(1, 3'000'000);
  Engine::Published published;
  published.op_number = 4;
  published.buffers.push_back(std::as_bytes(std::span(state)));
  pair.old.engine->publish(published);
  for (int round = 0; round < 3; ++round) {
    std::vector<float> copy(state.size());
    auto op = pair.young.engine->fetch(pair.old.id, 4, 0, 0,
                                       std::as_writable_bytes(std::span(copy)), kTimeout);
    ASSERT_TRUE(op.ok());
    const Outcome outcome = pair.young.finish(op.value());
    EXPECT_EQ(outcome.code, Code::ok) << outcome.message;
    EXPECT_TRUE(copy == state);
  }
  pair.expect_repaired(5);
}

TEST(Repair, WorksOnAnIdleLink) {
  Pair pair({});
  for (std::uint64_t round = 1; round <= 5; ++round) {
    pair.proxy.cut_all();
    pair.reduce(static_cast<unsigned>(round), 1'000);
    while (pair.young.link_stats(pair.old.id).repairs < 2 * round) {
    }
  }
  expect_no_link_down(pair.old);
  expect_no_link_down(pair.young);
}

TEST(Repair, ByeArrivesAfterRepairs) {
  Pair pair({});
  pair.proxy.cut_all();
  pair.reduce(1, 100'000);
  pair.young.engine->drop(pair.old.id);
  EXPECT_EQ(pair.young.await_down(pair.old.id).reason, LinkEnd::dropped);
  EXPECT_EQ(pair.old.await_down(pair.young.id).reason, LinkEnd::bye);
}

TEST(Repair, IsGivenUpWhenThePeerCannotBeReached) {
  Pair pair({}, [](EngineOptions& options) {
    options.silence = 700 * kMillisecond;
    options.repair_grace = 200 * kMillisecond;
  });
  pair.proxy.refuse();
  pair.proxy.cut_all();
  EXPECT_EQ(pair.old.await_down(pair.young.id).reason, LinkEnd::reset);
  const LinkDown down = pair.young.await_down(pair.old.id);
  EXPECT_EQ(down.reason, LinkEnd::reset);
  EXPECT_TRUE(mentions(down.message, "no other connection took its place"));
}

// The peer drops the link while the connections are cut, and answers the repair with kHelloGone.
TEST(Repair, StopsIfThePeerHasDroppedTheLink) {
  Pair pair({});
  pair.old.engine->drop(pair.young.id);
  EXPECT_EQ(pair.old.await_down(pair.young.id).reason, LinkEnd::dropped);
  EXPECT_EQ(pair.young.await_down(pair.old.id).reason, LinkEnd::bye);

  Pair other({});
  other.proxy.cut_all();
  other.old.engine->drop(other.young.id);
  (void)other.old.await_down(other.young.id);
  const LinkDown down = other.young.await_down(other.old.id);  // long before `silence`
  EXPECT_TRUE(down.reason == LinkEnd::reset || down.reason == LinkEnd::bye) << down.message;
}

// Only the accepting side can still reach its peer, and it knows the address.
TEST(Repair, TheAcceptorRedialsIfItKnowsTheAddress) {
  Island old(Pair::adjusted(1, {}));
  Island young(Pair::adjusted(2, {}));
  Proxy proxy(old.engine->port(), {});
  old.engine->expect(young.id, {{"127.0.0.1", young.engine->port()}});
  young.engine->dial(old.id, "127.0.0.1", proxy.port());
  old.await_up(young.id);
  young.await_up(old.id);
  install_pair(old, young);
  proxy.refuse();
  proxy.cut_all();
  expect_barrier(old, young);
  expect_no_link_down(old);
  expect_no_link_down(young);
}

FrameHeader data_of(std::uint64_t offset) {
  FrameHeader header;
  header.type = FrameType::data;
  header.offset = offset;
  header.epoch = 9;  // a future view, so the frame is buffered
  return header;
}

Hello repair_of(const Hello& first, std::uint64_t received, std::uint32_t attempt) {
  Hello hello = first;
  hello.flags = kHelloRepair;
  hello.received = received;
  hello.attempt = attempt;
  return hello;
}

Hello acknowledgement(const RawPeer& raw) {
  const auto ack = parse_greeting(FrameType::hello_ack, raw.receive(kGreetingBytes));
  EXPECT_TRUE(ack.ok());
  return ack ? ack.value() : Hello{};
}

TEST(Repair, TheHandshakeCountsOnlyCompleteFrames) {
  Island island(Pair::adjusted(1, {}));
  island.engine->expect(id_of(2));
  const Hello hello = hello_to(island, 2);
  RawPeer raw(island.engine->port());
  raw.send_hello(hello);
  EXPECT_EQ(acknowledgement(raw).received, 0u);
  island.await_up(id_of(2));
  raw.send(data_of(0));
  raw.send(FrameHeader{});  // a heartbeat, which does not count
  raw.send(data_of(1));
  FrameHeader half = data_of(2);
  half.length = 100;
  raw.send(half, std::vector<std::byte>(50));
  raw.hang_up();
  RawPeer next(island.engine->port());
  next.send_hello(repair_of(hello, 0, 1));
  const Hello ack = acknowledgement(next);
  EXPECT_EQ(ack.flags, kHelloRepair);
  EXPECT_EQ(ack.received, 2u);
  EXPECT_EQ(ack.attempt, 1u);
  // A stale attempt is rejected and does no harm.
  RawPeer old_attempt(island.engine->port());
  old_attempt.send_hello(repair_of(hello, 0, 1));
  EXPECT_TRUE(old_attempt.is_closed());
  // A repair for another link or peer is answered with kHelloGone.
  for (const bool other_nonce : {true, false}) {
    Hello strange = repair_of(hello, 0, 2);
    if (other_nonce) {
      strange.nonce[0] ^= 1;
    } else {
      strange.receiver = id_of(77);
    }
    RawPeer stranger(island.engine->port());
    stranger.send_hello(strange);
    EXPECT_EQ(acknowledgement(stranger).flags, kHelloRepair | kHelloGone);
    EXPECT_TRUE(stranger.is_closed());
  }
  EXPECT_EQ(island.link_stats(id_of(2)).repairs, 1u);
  // An impossible count is a protocol error.
  RawPeer liar(island.engine->port());
  liar.send_hello(repair_of(hello, 1'000, 3));
  EXPECT_EQ(island.await_down(id_of(2)).reason, LinkEnd::protocol);
}

// Models a path that passes handshakes but nothing after them.
TEST(Repair, HandshakesAloneKeepNoLinkUp) {
  Island island(Pair::adjusted(1, [](EngineOptions& options) { options.silence = kSecond / 2; }));
  island.engine->expect(id_of(2));
  const Hello hello = hello_to(island, 2);
  std::vector<RawPeer> connections;
  connections.emplace_back(island.engine->port());
  connections.back().send_hello(hello);
  EXPECT_EQ(acknowledgement(connections.back()).flags, 0u);
  island.await_up(id_of(2));
  const Nanos deadline = monotonic_now() + kTimeout;
  for (std::uint32_t attempt = 1;; ++attempt) {
    ASSERT_LT(monotonic_now(), deadline);
    connections.emplace_back(island.engine->port());
    connections.back().send_hello(repair_of(hello, 0, attempt));
    if (acknowledgement(connections.back()).flags == (kHelloRepair | kHelloGone) ||
        connections.back().receive(kHeaderBytes).empty()) {  // otherwise a heartbeat came
      break;
    }
  }
  EXPECT_EQ(island.await_down(id_of(2)).reason, LinkEnd::silent);
}

// A listener whose backlog is full, so that connects hang until open() is called.
class StalledListener {
 public:
  StalledListener() : fd_(bound_socket()), port_(local_port(fd_.get())) {
    EXPECT_EQ(::listen(fd_.get(), 0), 0);
    filler_ = connected_socket(port_);
  }
  [[nodiscard]] std::uint16_t port() const { return port_; }
  // Waits until a connect to this listener is pending.
  void await_dialled() const {
    char wanted[32];  // the remote address and SYN_SENT, as in /proc/net/tcp
    std::snprintf(wanted, sizeof wanted, "0100007F:%04X 02", port_);
    const Nanos deadline = monotonic_now() + kTimeout;
    while (monotonic_now() < deadline) {
      std::ifstream sockets("/proc/net/tcp");
      for (std::string line; std::getline(sockets, line);) {
        if (line.find(wanted) != std::string::npos) return;
      }
    }
    ADD_FAILURE() << "nobody dials";
  }
  // Frees the backlog and accepts the pending connection.
  Fd open() {
    (void)accept();  // the filler
    return accept();
  }

 private:
  [[nodiscard]] Fd accept() const {
    pollfd ready{fd_.get(), POLLIN, 0};
    EXPECT_EQ(::poll(&ready, 1, static_cast<int>(kTimeout / kMillisecond)), 1);
    return Fd(::accept4(fd_.get(), nullptr, nullptr, SOCK_CLOEXEC));
  }
  Fd fd_;
  Fd filler_;
  std::uint16_t port_ = 0;
};

// A HELLO's count of received frames must still be true when it arrives. So if two addresses answer
// at the same time, sending the second HELLO must close the first attempt.
TEST(Repair, OneHelloAtATime) {
  StalledListener one;
  StalledListener other;
  EngineOptions options = Pair::adjusted(1, {});
  options.silence = options.handshake_timeout = 10 * kTimeout;  // nothing else ends an attempt
  Island island(options);
  island.engine->expect(id_of(2), {{"127.0.0.1", one.port()}, {"127.0.0.1", other.port()}});
  RawPeer raw(island.engine->port());
  raw.send_hello(hello_to(island, 2));
  ASSERT_TRUE(raw.is_acknowledged());
  island.await_up(id_of(2));
  raw.hang_up();
  one.await_dialled();
  other.await_dialled();
  // Both connects are pending. Let them complete one after the other.
  const RawPeer first(one.open());
  const auto hello = parse_greeting(FrameType::hello, first.receive(kGreetingBytes));
  ASSERT_TRUE(hello.ok());
  const RawPeer second(other.open());
  const auto later = parse_greeting(FrameType::hello, second.receive(kGreetingBytes));
  ASSERT_TRUE(later.ok());
  EXPECT_GT(later.value().attempt, hello.value().attempt);
  EXPECT_TRUE(first.is_closed());
}

TEST(Repair, AnAcknowledgementOfFramesNeverSentEndsTheLink) {
  Island island(1);
  RawPeer raw = linked_raw_peer(island, 2);
  FrameHeader heartbeat;
  heartbeat.sequence = 5;
  raw.send(heartbeat);
  EXPECT_EQ(island.await_down(id_of(2)).reason, LinkEnd::protocol);
}

}  // namespace repair_test
}  // namespace atoll_core::testing
