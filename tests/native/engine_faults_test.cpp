// Tests ops while real peer processes are killed or stopped, or strangers send garbage.
#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/stat.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <filesystem>
#include <random>
#include <sstream>
#include <thread>
#include <vector>

#include "atoll/base/limits.h"
#include "atoll/net/death_watch.h"
#include "child.h"
#include "island.h"
#include "raw_peer.h"

namespace atoll_core::testing {
namespace engine_faults_test {

constexpr std::size_t kLarge = 4u << 20;  // elements: 16 MiB
constexpr std::size_t kStateBytes = 64u << 20;

std::string env_or_empty(const char* name) {
  const char* value = std::getenv(name);
  return value == nullptr ? "" : value;
}

// ---- the child's side ---------------------------------------------------------------------------

// All-reduces vectors of ones on channel 0 until the process is killed.
void reduce_forever(Island& self) {
  const std::vector<float> in(kLarge, 1);
  std::vector<float> out(kLarge);
  while (self.code(self.all_reduce(in, out, Plan::ring)) == Code::ok) {
  }
}

void serve_state_forever(Island& self) {
  std::vector<std::byte> state(kStateBytes, std::byte{9});
  self.engine->publish({5, {std::span(state).first(100), state}, nullptr});
  self.await<LinkDown>();
}

// Forks a grandchild that keeps the sockets open for a while after this process is killed.
void leak_sockets_and_reduce(Island& self) {
  // A fork closes the engine's descriptors (net/fd.h), but not duplicates of them.
  for (int fd = 3; fd < 64; ++fd) {
    struct stat status{};
    if (::fstat(fd, &status) == 0 && S_ISSOCK(status.st_mode)) ::fcntl(fd, F_DUPFD, 64);
  }
  if (::fork() == 0) {
    // The test runner waits for every process that holds its output open.
    ::close(STDOUT_FILENO);
    ::close(STDERR_FILENO);
    ::alarm(20);
    ::pause();
  }
  reduce_forever(self);
}

TEST(Child, DISABLED_Run) {
  if (env_or_empty("CHILD_ROLE").empty()) {
    GTEST_SKIP() << "runs only as a child of other tests";
  }
  const unsigned number = static_cast<unsigned>(std::stoul(env_or_empty("CHILD_NUMBER")));
  EngineOptions options = options_of(number);
  options.heartbeat = 50 * kMillisecond;
  options.shared_memory = env_or_empty("CHILD_SHARED_MEMORY") == "1";
  Island self(options);
  View view{1, {}};
  std::istringstream dials(env_or_empty("CHILD_DIALS"));
  unsigned older = 0;
  char colon = 0;
  unsigned port = 0;
  while (dials >> older >> colon >> port) {
    self.engine->dial(id_of(older), "127.0.0.1", static_cast<std::uint16_t>(port));
    self.await_up(id_of(older));
    view.members.push_back(id_of(older));
  }
  view.members.push_back(self.id);
  self.install(view);
  if (env_or_empty("CHILD_ROLE") == "reduce") {
    reduce_forever(self);
  } else if (env_or_empty("CHILD_ROLE") == "leak") {
    leak_sockets_and_reduce(self);
  } else if (env_or_empty("CHILD_ROLE") == "serve") {
    serve_state_forever(self);
  } else {
    self.await<LinkDown>();  // idle
  }
}

// ---- the tests' side ----------------------------------------------------------------------------

// Waits until `bytes` bytes have been received from `peer`.
void await_bytes(Island& island, const PeerId& peer, std::uint64_t bytes) {
  const Nanos deadline = monotonic_now() + kTimeout;
  while (island.link_stats(peer).received_bytes < bytes) {
    ASSERT_LT(monotonic_now(), deadline) << "no such traffic in time";
    std::this_thread::yield();
  }
}

// Over shared memory, either the socket or the death watch may report a kill first.
bool means_killed(LinkEnd reason) {
  return reason == LinkEnd::reset || (shared_memory_chosen() && reason == LinkEnd::died);
}

class EngineFaults : public OverEachTransport {};
INSTANTIATE_TEST_SUITE_P(Over, EngineFaults, kEachTransport, transport_label);

TEST_P(EngineFaults, SurvivorsOfAKilledMemberGetTheirOwnSum) {
  Island a(1);
  Island b(2);
  b.connect_to(a);
  Child doomed("reduce", 3, {&a, &b});
  a.await_up(id_of(3));
  b.await_up(id_of(3));
  View view{1, {a.id, b.id, id_of(3)}};
  a.install(view);
  b.install(view);

  const std::vector<float> in_a(kLarge, 10);
  const std::vector<float> in_b(kLarge, 100);
  std::vector<float> out_a(kLarge);
  std::vector<float> out_b(kLarge);
  for (const LinkStats& link : a.engine->stats().links) {
    ASSERT_EQ(link.transport, transport());
  }
  // Three rounds complete, and the child is killed during the fourth.
  Sequence rounds = 0;
  OpId op_a = 0;
  OpId op_b = 0;
  for (; rounds < 3; ++rounds) {
    op_a = a.all_reduce(in_a, out_a, Plan::ring);
    op_b = b.all_reduce(in_b, out_b, Plan::ring);
    ASSERT_EQ(a.code(op_a), Code::ok);
    ASSERT_EQ(b.code(op_b), Code::ok);
    ASSERT_TRUE(std::all_of(out_a.begin(), out_a.end(), [](float x) { return x == 111; }));
  }
  op_a = a.all_reduce(in_a, out_a, Plan::ring);
  const std::uint64_t before = a.link_stats(id_of(3)).received_bytes;
  op_b = b.all_reduce(in_b, out_b, Plan::ring);
  await_bytes(a, id_of(3), before + 1);
  doomed.kill();
  EXPECT_TRUE(means_killed(a.await_down(id_of(3)).reason));
  EXPECT_TRUE(means_killed(b.await_down(id_of(3)).reason));

  // Act as the coordinator: fence, restart at the lowest done count, and drop the lost member.
  a.engine->fence(1, Change::abort);
  b.engine->fence(1, Change::abort);
  const Fenced fenced_a = a.await<Fenced>();
  const Fenced fenced_b = b.await<Fenced>();
  const Sequence start = std::min(fenced_a.progress.at(0).done, fenced_b.progress.at(0).done);
  view = View{2, {a.id, b.id}};
  a.install(view, {{0, start}});
  b.install(view, {{0, start}});
  const Outcome outcome_a = a.finish(op_a);
  const Outcome outcome_b = b.finish(op_b);
  EXPECT_EQ(outcome_a.code, Code::ok) << outcome_a.message;
  EXPECT_EQ(outcome_b.code, Code::ok) << outcome_b.message;
  EXPECT_EQ(outcome_a.epoch, outcome_b.epoch);
  const float sum = start > rounds ? 111 : 110;  // it may have died just after the last byte
  EXPECT_TRUE(std::all_of(out_a.begin(), out_a.end(), [=](float x) { return x == sum; }));
  EXPECT_TRUE(out_a == out_b);
}

TEST_P(EngineFaults, AStoppedProcessIsSilent) {
  EngineOptions options = options_of(1);
  options.heartbeat = 100 * kMillisecond;
  options.silence = kSecond;
  Island island(options);
  Child child("idle", 2, {&island});
  island.await_up(id_of(2));
  child.stop();
  Nanos slept = 0;  // A busy machine stretches each sleep, and so adds nothing to this.
  for (; slept < kTimeout && island.engine->stats().links.at(0).up; slept += 10 * kMillisecond) {
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  const LinkDown down = island.await_down(id_of(2));
  EXPECT_EQ(down.reason, LinkEnd::silent) << down.message;
  EXPECT_LE(slept, options.silence + options.heartbeat + 500 * kMillisecond);
}

TEST_P(EngineFaults, StrangersDoNotDisturbOps) {
  Atoll atoll(3);
  std::atomic<bool> stop = false;
  std::thread strangers([&] {
    std::mt19937 random(5);
    std::uniform_int_distribution<int> byte(0, 255);
    std::vector<RawPeer> idle;
    for (int i = 0; i < 100; ++i) {
      idle.emplace_back(atoll[0].engine->port());
    }
    const GreetingBytes greeting = encode_greeting(FrameType::hello, hello_to(atoll[0], 77));
    while (!stop) {
      for (const std::size_t member : {0u, 1u, 2u}) {
        RawPeer noisy(atoll[member].engine->port());
        std::vector<std::byte> bytes(1'000);
        for (std::byte& one : bytes) {
          one = static_cast<std::byte>(byte(random));
        }
        noisy.send(bytes);
        RawPeer truncated(atoll[member].engine->port());
        truncated.send(std::span(greeting).first(60));
        FrameHeader header;
        header.type = FrameType::data;
        header.length = UINT32_MAX;
        RawPeer absurd(atoll[member].engine->port());
        absurd.send(header);
      }
    }
  });
  std::vector<std::vector<float>> out(3, std::vector<float>(100'000));
  const std::vector<float> in(100'000, 2);
  for (int round = 0; round < 100; ++round) {
    std::vector<OpId> ops;
    for (std::size_t i = 0; i < 3; ++i) {
      ops.push_back(atoll[i].all_reduce(in, out[i]));
    }
    for (std::size_t i = 0; i < 3; ++i) {
      ASSERT_EQ(atoll[i].code(ops[i]), Code::ok);
      ASSERT_TRUE(std::all_of(out[i].begin(), out[i].end(), [](float x) { return x == 6; }));
    }
  }
  stop = true;
  strangers.join();
  const EngineStats first = atoll[0].engine->stats();
  EXPECT_GE(first.rejected.overload, 1u);
  EXPECT_GE(first.rejected.garbage + first.rejected.overload, 30u);
  EXPECT_GE(atoll[1].engine->stats().rejected.garbage, 1u);
  for (std::size_t i = 0; i < 3; ++i) {
    const EngineStats stats = atoll[i].engine->stats();
    EXPECT_EQ(stats.protocol_errors, 0u);
    EXPECT_TRUE(std::all_of(stats.links.begin(), stats.links.end(),
                            [](const LinkStats& link) { return link.up; }));
  }
}

TEST_P(EngineFaults, AHolderThatIsKilledFailsTheFetchOnce) {
  Island joiner(with_short_grace(1));
  Child holder("serve", 2, {&joiner});
  joiner.await_up(id_of(2));
  std::vector<std::byte> manifest(1'000);
  // The holder may not have published yet.
  Outcome outcome;
  do {
    auto op = joiner.engine->fetch(id_of(2), UINT64_MAX, 0, 0, manifest, kTimeout);
    outcome = joiner.finish(op.value());
  } while (outcome.code == Code::wrong_op_number);
  ASSERT_EQ(outcome.code, Code::ok) << outcome.message;
  EXPECT_EQ(outcome.op_number, 5u);
  EXPECT_EQ(outcome.sequence, 100u);

  std::vector<std::byte> state(kStateBytes);
  std::vector<OpId> ops;
  constexpr std::size_t kPart = 1u << 20;
  const auto fetch_up_to = [&](std::size_t end) {
    for (std::size_t at = ops.size() * kPart; at < end; at += kPart) {
      ops.push_back(
          joiner.engine->fetch(id_of(2), 5, 1, at, std::span(state).subspan(at, kPart), kTimeout)
              .value());
    }
  };
  fetch_up_to(kStateBytes / 2);
  await_bytes(joiner, id_of(2), 2u << 20);
  // Stop the holder, so that the second half is never served.
  holder.stop();
  fetch_up_to(kStateBytes);
  holder.kill();
  std::size_t lost = 0;
  for (std::size_t i = 0; i < ops.size(); ++i) {
    const Code code = joiner.code(ops[i]);
    EXPECT_TRUE(code == Code::ok || code == Code::peer_lost) << code_name(code);
    lost += code == Code::peer_lost ? 1 : 0;
    if (code == Code::ok) {
      const auto part = std::span(state).subspan(i * kPart, kPart);
      EXPECT_TRUE(
          std::all_of(part.begin(), part.end(), [](std::byte one) { return one == std::byte{9}; }));
    }
  }
  EXPECT_TRUE(means_killed(joiner.await_down(id_of(2)).reason));
  EXPECT_GE(lost, 1u);
  for (const OpId op : ops) {
    joiner.await<OpEnded>([op](const OpEnded& event) { return event.op == op; });
  }
}

TEST(EngineDeaths, AreDetectedBeforeTheSocketsClose) {
  if (!DeathWatch::create([](std::uint64_t) {})) GTEST_SKIP() << "the kernel has no futex_waitv";
  const TransportChoice choice(true);
  Island a(1);
  Child doomed("leak", 2, {&a});
  a.await_up(id_of(2));
  a.install(View{1, {a.id, id_of(2)}});
  const std::vector<float> in(kLarge, 1);
  std::vector<float> out(kLarge);
  ASSERT_EQ(a.code(a.all_reduce(in, out, Plan::ring)), Code::ok);  // the grandchild exists now
  doomed.kill();
  EXPECT_EQ(a.await_down(id_of(2)).reason, LinkEnd::died);
}

std::size_t open_descriptors() {
  const std::filesystem::directory_iterator all("/proc/self/fd");
  return static_cast<std::size_t>(std::distance(begin(all), end(all)));
}

TEST_P(EngineFaults, CreatingAndClosingLeaksNoDescriptor) {
  {
    Atoll warm_up(2);
  }
  const std::size_t before = open_descriptors();
  for (int round = 0; round < 200; ++round) {
    if (round % 4 == 0) {
      Atoll atoll(2);
      RawPeer stranger(atoll[0].engine->port());
    } else {
      const Fd refusing = bound_socket();
      Island alone(1);
      alone.engine->dial(id_of(2), "127.0.0.1", local_port(refusing.get()));
      if (round % 4 == 1) {
        alone.engine->close();
      }
    }
  }
  EXPECT_EQ(open_descriptors(), before);
}

}  // namespace engine_faults_test
}  // namespace atoll_core::testing
