// The harness for tests with real engines. It buffers their events, so that a test can wait for the
// one it needs instead of sleeping.
#pragma once

#include <gtest/gtest.h>
#include <poll.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "atoll/engine/engine.h"
#include "transports.h"

namespace atoll_core::testing {

inline constexpr Nanos kTimeout = 60 * kSecond;  // sanitizers on a busy machine are slow

inline PeerId id_of(unsigned number) {
  PeerId id;
  id.bytes[0] = static_cast<std::uint8_t>(number);
  id.bytes[15] = static_cast<std::uint8_t>(number >> 8);
  return id;
}

// Returns the default number of threads per engine: ATOLL_TEST_THREADS, or 1.
inline unsigned threads_in_tests() {
  const char* threads = std::getenv("ATOLL_TEST_THREADS");
  return threads == nullptr ? 1 : static_cast<unsigned>(std::atoi(threads));
}

inline EngineOptions options_of(unsigned number) {
  EngineOptions options;
  options.self = id_of(number);
  options.secret[0] = 7;
  options.shared_memory = shared_memory_chosen();
  options.threads = threads_in_tests();
  options.silence = 30 * kSecond;  // tests of silence set their own
  return options;
}

// One engine and its pending events.
class Island {
 public:
  explicit Island(unsigned number) : Island(options_of(number)) {}
  explicit Island(const EngineOptions& options)
      : id(options.self), has_short_dials_(options.dial_timeout < EngineOptions{}.dial_timeout) {
    auto created = Engine::create(options);
    if (!created) {
      ADD_FAILURE() << created.error().message;
      std::abort();
    }
    engine = std::move(created.value());
  }

  // Waits for an event of type E that satisfies `wanted`, and consumes it.
  template <typename E>
  E await(
      std::function<bool(const E&)> wanted = [](const E&) { return true; },
      Nanos timeout = kTimeout) {
    const auto event = await_any(
        [&](const Event& seen) {
          return std::holds_alternative<E>(seen) && wanted(std::get<E>(seen));
        },
        timeout);
    return event ? std::get<E>(*event) : E{};
  }
  LinkDown await_down(const PeerId& peer) {
    return await<LinkDown>([&](const LinkDown& event) { return event.peer == peer; });
  }
  void await_up(const PeerId& peer) {
    await<LinkUp>([&](const LinkUp& event) { return event.peer == peer; });
  }
  void dial(const Island& listener) {
    engine->dial(listener.id, "127.0.0.1", listener.engine->port());
  }
  // Dials the listener and waits until the link is up on both sides.
  void connect_to(Island& listener) {
    listener.engine->expect(id);
    dial_until_up(listener, [&] { dial(listener); });
  }
  // Some tests shorten the dial's time so that refusals come soon, and a busy machine may need
  // longer for a handshake. Only such a dial is repeated; any other must work at once.
  void dial_until_up(Island& listener, const std::function<void()>& attempt) {
    const auto ends_attempt = [&](const Event& event) {
      if (const auto* up = std::get_if<LinkUp>(&event)) return up->peer == listener.id;
      const auto* down = std::get_if<LinkDown>(&event);
      return has_short_dials_ && down != nullptr && down->peer == listener.id &&
             down->reason == LinkEnd::unreachable;
    };
    const Nanos deadline = monotonic_now() + kTimeout;
    std::optional<Event> end;
    do {
      attempt();
      end = await_any(ends_attempt, deadline - monotonic_now());
    } while (end && std::holds_alternative<LinkDown>(*end));
    listener.await_up(id);
  }
  [[nodiscard]] LinkStats link_stats(const PeerId& peer) const {
    for (const LinkStats& link : engine->stats().links) {
      if (link.peer == peer) return link;
    }
    ADD_FAILURE() << "peer " << peer.shorthand() << " is unknown";
    return {};
  }
  void install(const View& view, const FirstOps& first_ops = {}, Change kind = Change::abort) {
    engine->install(view, first_ops, kind);
    await<Installed>([&](const Installed& event) { return event.epoch == view.epoch; });
  }

  OpId submit(const OpRequest& request) {
    auto op = engine->submit(request);
    EXPECT_TRUE(op.ok()) << op.error().message;
    return op.value();
  }
  OpId all_reduce(const std::vector<float>& in, std::vector<float>& out, Plan plan = Plan::none,
                  Channel channel = 0) {
    OpRequest request;
    request.kind = OpKind::all_reduce;
    request.plan = plan;
    request.channel = channel;
    request.count = in.size();
    request.in = std::as_bytes(std::span(in));
    request.out = std::as_writable_bytes(std::span(out));
    return submit(request);
  }
  OpId barrier(Channel channel = 0) {
    OpRequest request;
    request.kind = OpKind::barrier;
    request.channel = channel;
    return submit(request);
  }
  Outcome finish(OpId op) {
    auto outcome = engine->wait(op, kTimeout);
    EXPECT_TRUE(outcome.has_value()) << "op " << op << " did not end";
    engine->release(op);
    Outcome none;
    none.code = Code::deadline;
    return outcome.value_or(none);
  }
  Code code(OpId op) { return finish(op).code; }

  PeerId id;
  std::unique_ptr<Engine> engine;

 private:
  std::optional<Event> await_any(const std::function<bool(const Event&)>& wanted, Nanos timeout) {
    const Nanos deadline = monotonic_now() + timeout;
    while (true) {
      if (const auto at = std::ranges::find_if(seen_, wanted); at != seen_.end()) {
        Event event = std::move(*at);
        seen_.erase(at);
        return event;
      }
      const Nanos left = deadline - monotonic_now();
      if (left <= 0) {
        ADD_FAILURE() << "no such event in time";
        return std::nullopt;
      }
      pollfd ready{engine->event_fd(), POLLIN, 0};
      ::poll(&ready, 1, static_cast<int>(left / kMillisecond) + 1);
      for (Event& event : engine->take_events()) {
        seen_.push_back(std::move(event));
      }
    }
  }

  bool has_short_dials_;
  std::vector<Event> seen_;
};

inline void install_pair(Island& a, Island& b) {
  const View view{1, {a.id, b.id}};
  a.install(view);
  b.install(view);
}

inline void expect_barrier(Island& a, Island& b) {
  const OpId first = a.barrier();
  const OpId second = b.barrier();
  EXPECT_EQ(a.code(first), Code::ok);
  EXPECT_EQ(b.code(second), Code::ok);
}

inline void expect_no_link_down(Island& island) {
  for (const Event& event : island.engine->take_events()) {
    EXPECT_FALSE(std::holds_alternative<LinkDown>(event)) << std::get<LinkDown>(event).message;
  }
}

inline ::testing::AssertionResult mentions(const std::string& message, const std::string& text) {
  return ::testing::AssertionResult(message.find(text) != std::string::npos) << message;
}

// A fully linked group of islands with view 1 installed. Younger islands dial older ones.
class Atoll {
 public:
  explicit Atoll(unsigned size, const std::function<void(EngineOptions&)>& adjust = {}) {
    for (unsigned i = 0; i < size; ++i) {
      EngineOptions options = options_of(i + 1);
      if (adjust) {
        adjust(options);
      }
      islands.push_back(std::make_unique<Island>(options));
      view.members.push_back(islands.back()->id);
    }
    for (unsigned young = 0; young < size; ++young) {
      for (unsigned old = 0; old < young; ++old) {
        islands[old]->engine->expect(islands[young]->id);
        islands[young]->dial(*islands[old]);
      }
    }
    for (unsigned a = 0; a < size; ++a) {
      for (unsigned b = 0; b < size; ++b) {
        if (a != b) {
          islands[a]->await_up(islands[b]->id);
        }
      }
    }
    view.epoch = 1;
    for (auto& island : islands) {
      island->install(view);
    }
  }
  Island& operator[](std::size_t index) { return *islands[index]; }
  [[nodiscard]] std::size_t size() const { return islands.size(); }

  std::vector<std::unique_ptr<Island>> islands;
  View view;
};

}  // namespace atoll_core::testing
