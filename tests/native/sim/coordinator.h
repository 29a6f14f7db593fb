// A small model of the coordinator. It issues the first view, drains for joins and leaves, and
// aborts for losses, including losses during a change. Its streams to the peers are ordered, but
// undelivered orders may be lost when an attempt is superseded, as if the stream had reconnected.
#pragma once

#include <algorithm>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <utility>
#include <variant>
#include <utility>
#include <vector>

#include "atoll/collective/core.h"
#include "sim/events.h"

namespace atoll_core::sim {

struct FenceOrder {
  std::uint64_t attempt = 0;
  Change kind = Change::abort;
};
struct InstallOrder {
  View view;
  FirstOps first_ops;
  Change kind = Change::abort;
};
struct ExpelOrder {};
using Order = std::variant<FenceOrder, InstallOrder, ExpelOrder>;

class Coordinator {
 public:
  using Peers = std::vector<std::size_t>;
  // Callbacks into the world. `supersede` is called at the start of each attempt.
  struct Ports {
    std::function<void(std::size_t, Order)> send;
    std::function<void()> supersede;
    std::function<void(Epoch, const Peers&)> announce;  // called for each new view
    std::function<PeerId(std::size_t)> id;
    std::function<std::shared_ptr<const Topology>(Epoch, Rank)> measured;
  };

  explicit Coordinator(Ports ports) : ports_(std::move(ports)) {}

  void first_view(const Peers& members) { propose(members, {}, Change::drain); }
  void request_join(std::size_t peer) {
    if (!reachable(peer)) return;
    joiners_.push_back(peer);
    next_change();
  }
  void request_leave(std::size_t peer) {
    leavers_.insert(peer);
    next_change();
  }
  // Removes a peer that has crashed, lost a link or gone silent.
  void lost(std::size_t peer) {
    if (!lost_.insert(peer).second) return;
    std::erase(joiners_, peer);
    leavers_.erase(peer);
    if (contains(base_.members, peer) || (target_ && contains(target_->members, peer))) abort();
  }
  [[nodiscard]] bool idle() const { return !target_ && !fence_; }
  [[nodiscard]] const Peers& members() const { return base_.members; }
  // Returns the members that are neither leaving nor known to be lost.
  [[nodiscard]] Peers staying() const {
    Peers staying;
    for (std::size_t peer : base_.epoch == 0 && target_ ? target_->members : base_.members) {
      if (reachable(peer) && !leavers_.contains(peer)) staying.push_back(peer);
    }
    return staying;
  }

  void fenced(std::size_t peer, const Fenced& answer) {
    if (!fence_ || answer.attempt != attempt_ || !contains(fence_->peers, peer)) return;
    fence_->answers[peer] = answer;
    decide();
  }
  void installed(std::size_t peer, const Installed& answer) {
    if (!target_ || answer.epoch != target_->epoch) return;
    if (!answer.member) {
      departed_.insert(peer);
      leavers_.erase(peer);
      if (fence_) {
        std::erase(fence_->peers, peer);
        fence_->answers.erase(peer);
      }
    }
    target_->waiting.erase(peer);
    if (fence_) decide();
    if (!target_ || !target_->waiting.empty() || fence_) return;
    base_ = *target_;
    target_.reset();
    next_change();
  }

 private:
  struct Proposal {
    Epoch epoch = 0;
    Peers members;
    FirstOps first_ops;
    std::set<std::size_t> waiting;
  };
  struct FenceRound {
    Change kind = Change::abort;
    Peers peers;
    std::map<std::size_t, Fenced> answers;
  };

  static bool contains(const Peers& peers, std::size_t peer) {
    return std::find(peers.begin(), peers.end(), peer) != peers.end();
  }
  [[nodiscard]] bool reachable(std::size_t peer) const {
    return !lost_.contains(peer) && !departed_.contains(peer);
  }

  void next_change() {
    if (!idle() || base_.epoch == 0) return;
    Peers leaving;
    for (std::size_t peer : base_.members) {
      if (leavers_.contains(peer)) leaving.push_back(peer);
    }
    // Some drains are followed by one that keeps the members, as after a measurement of the links.
    const bool measured = std::exchange(drained_, false) && epoch_ % 2 == 1;
    if (joiners_.empty() && leaving.empty() && !measured) return;
    send_fences(base_.members, Change::drain);
  }
  void send_fences(const Peers& peers, Change kind) {
    ports_.supersede();
    ++attempt_;
    fence_ = FenceRound{kind, peers, {}};
    for (std::size_t peer : peers) ports_.send(peer, FenceOrder{attempt_, kind});
  }
  void abort() {
    Peers survivors;
    for (std::size_t peer : base_.members) {
      if (reachable(peer)) survivors.push_back(peer);
    }
    if (target_) {
      for (std::size_t peer : target_->members) {
        if (reachable(peer) && !contains(survivors, peer)) survivors.push_back(peer);
      }
    }
    if (survivors.empty()) {
      fence_.reset();
      return;
    }
    send_fences(survivors, Change::abort);
  }

  void decide() {
    if (fence_->answers.size() < fence_->peers.size()) return;
    if (fence_->peers.empty()) {
      fence_.reset();
    } else if (fence_->kind == Change::drain) {
      decide_drain();
    } else {
      decide_abort();
    }
  }
  void decide_drain() {
    FirstOps first_ops;
    for (const auto& [peer, answer] : fence_->answers) {
      for (const auto& [channel, counters] : answer.progress) {
        first_ops[channel] = std::max(first_ops[channel], counters.started);
      }
    }
    Peers members;
    for (std::size_t peer : base_.members) {
      if (!leavers_.contains(peer)) members.push_back(peer);
    }
    if (members.empty()) {  // one member has to stay
      members.push_back(base_.members.front());
      leavers_.erase(members.front());
    }
    for (std::size_t peer : joiners_) members.push_back(peer);
    joiners_.clear();
    propose(members, first_ops, Change::drain);
  }

  // The target counts as installed once a member of the previous view has switched to it. A joiner
  // does not count, because it switches before the others have finished draining.
  void decide_abort() {
    bool switched = false;
    for (const auto& [peer, answer] : fence_->answers) {
      switched |= target_ && answer.epoch == target_->epoch && contains(base_.members, peer);
    }
    for (std::size_t peer : departed_) {
      switched |= target_ && contains(base_.members, peer);
    }
    const bool first = base_.epoch == 0;
    const Proposal newest = target_ && (switched || first) ? *target_ : base_;
    std::map<Channel, std::optional<Sequence>> smallest;
    Peers members;
    for (const auto& [peer, answer] : fence_->answers) {
      for (const auto& [channel, counters] : answer.progress) smallest.try_emplace(channel);
    }
    for (const auto& [channel, first_op] : newest.first_ops) smallest.try_emplace(channel);
    for (std::size_t peer : newest.members) {
      if (!reachable(peer)) continue;
      members.push_back(peer);
      const Fenced& answer = fence_->answers.at(peer);
      for (auto& [channel, first_op] : smallest) {
        Sequence done = 0;
        if (answer.epoch < newest.epoch) {
          const auto it = newest.first_ops.find(channel);
          done = it == newest.first_ops.end() ? 0 : it->second;
        } else if (const auto it = answer.progress.find(channel); it != answer.progress.end()) {
          done = it->second.done;
        }
        first_op = first_op ? std::min(*first_op, done) : done;
      }
    }
    FirstOps first_ops;
    for (const auto& [channel, first_op] : smallest) first_ops[channel] = first_op.value_or(0);
    base_ = newest;
    const Peers fenced_peers = fence_->peers;
    propose(members, first_ops, Change::abort);
    for (std::size_t peer : fenced_peers) {
      if (contains(members, peer)) continue;
      departed_.insert(peer);
      ports_.send(peer, ExpelOrder{});
    }
  }

  void propose(const Peers& members, const FirstOps& first_ops, Change kind) {
    Proposal proposal{++epoch_, members, first_ops, {members.begin(), members.end()}};
    View view;
    view.epoch = proposal.epoch;
    for (std::size_t peer : members) view.members.push_back(ports_.id(peer));
    view.topology = ports_.measured(view.epoch, view.size());
    ports_.announce(view.epoch, members);
    Peers recipients = members;
    const Peers& before = fence_ ? fence_->peers : members;
    for (std::size_t peer : before) {
      if (contains(recipients, peer)) continue;
      recipients.push_back(peer);
      if (kind == Change::drain) proposal.waiting.insert(peer);
    }
    fence_.reset();
    target_ = proposal;
    drained_ = kind == Change::drain;
    for (std::size_t peer : recipients) ports_.send(peer, InstallOrder{view, first_ops, kind});
  }

  Ports ports_;
  Proposal base_;  // the newest view that is known to be installed
  std::optional<Proposal> target_;
  std::optional<FenceRound> fence_;
  std::deque<std::size_t> joiners_;
  std::set<std::size_t> leavers_;
  std::set<std::size_t> lost_;
  std::set<std::size_t> departed_;
  Epoch epoch_ = 0;
  bool drained_ = false;
  std::uint64_t attempt_ = 0;
};

}  // namespace atoll_core::sim
