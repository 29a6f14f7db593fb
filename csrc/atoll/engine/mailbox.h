// The commands that other threads send to the reactor, and the thread-safe queue that carries them.
// Most commands mirror an Engine method.
#pragma once

#include <cstdint>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "atoll/engine/engine.h"
#include "atoll/engine/fetcher.h"
#include "atoll/engine/island_gather.h"
#include "atoll/engine/prober.h"
#include "atoll/net/socket.h"
#include "atoll/net/wakeup.h"

namespace atoll_core {

struct SubmitCommand {
  OpRequest request;
};
struct AbortCommand {
  OpId op = 0;
};

// The caller has handed back a piece of an op (OpRequest::pieces).
struct AnsweredCommand {
  OpId op = 0;
};
struct ListenCommand {
  Channel channel = 0;
};
struct FollowCommand {
  Channel channel = 0;
};
struct ExpectCommand {
  PeerId peer;
  Endpoints endpoints;
  Names names;
};
struct DialCommand {
  PeerId peer;
  Endpoints endpoints;
  std::shared_ptr<const RelayHop> relay_hop;  // null for a direct link
  Names names;
  std::uint32_t max_connections = 0;
};
struct CarryCommand {
  PeerId one;
  PeerId other;
  std::optional<Ticket> ticket;  // nullopt stops relaying
};
struct DropCommand {
  PeerId peer;
};
struct LimitRateCommand {
  double bytes_per_s = 0;
  std::vector<PeerId> exempt;
};
struct FenceCommand {
  std::uint64_t attempt = 0;
  Change kind = Change::drain;
};
struct InstallCommand {
  View view;
  FirstOps first_ops;
  Change kind = Change::drain;
};
struct PublishCommand {
  std::shared_ptr<const Engine::Published> state;  // null unpublishes
};
struct FetchCommand {
  FetchRequest request;
};
struct ProbeCommand {
  ProbeRequest request;
};
struct GatherCommand {
  GatherRequest request;
};

// A DNS lookup has finished.
struct ResolvedCommand {
  std::uint64_t ticket = 0;
  Result<std::vector<Address>> addresses;
};

// A peer on this host has died.
struct DiedCommand {
  std::uint64_t ticket = 0;  // issued by the death watch
};
struct StatsCommand {
  std::shared_ptr<std::promise<EngineStats>> answer;
};
struct CloseCommand {};

using Command =
    std::variant<SubmitCommand, AbortCommand, AnsweredCommand, ListenCommand, FollowCommand,
                 ExpectCommand, DialCommand, CarryCommand, DropCommand, FenceCommand,
                 InstallCommand, PublishCommand, FetchCommand, ProbeCommand, GatherCommand,
                 LimitRateCommand, ResolvedCommand, DiedCommand, StatsCommand, CloseCommand>;

class Mailbox {
 public:
  explicit Mailbox(Wakeup wakeup) : wakeup_(std::move(wakeup)) {}

  // Queues a command. If the mailbox is closed, drops it and returns false.
  bool post(Command command) {
    bool first = false;
    {
      const std::lock_guard lock(mutex_);
      if (closed_) {
        return false;
      }
      first = commands_.empty();
      commands_.push_back(std::move(command));
    }
    if (first) {  // the reactor takes the whole queue, so one wake-up is enough
      wakeup_.notify();
    }
    return true;
  }
  void take(std::vector<Command>& commands) {
    const std::lock_guard lock(mutex_);
    wakeup_.clear();
    commands.swap(commands_);
  }

  // Rejects further commands and returns those still queued.
  std::vector<Command> close() {
    const std::lock_guard lock(mutex_);
    closed_ = true;
    return std::exchange(commands_, {});
  }
  [[nodiscard]] int fd() const { return wakeup_.fd(); }

 private:
  Wakeup wakeup_;
  std::mutex mutex_;
  std::vector<Command> commands_;
  bool closed_ = false;
};

}  // namespace atoll_core
