// The ops that simulated users run, and their expected results. The seed determines op s of a
// channel, identically on all members. Inputs are tagged so that a result shows which peers
// contributed and how often: even elements hold 2^peer, and odd ones (peer + 1) times a tag for the
// op and index. All sums are exact.
#pragma once

#include <algorithm>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "atoll/collective/core.h"
#include "atoll/kernels/half.h"
#include "sim/events.h"

namespace atoll_core::sim {

enum class Fault : std::uint8_t { none, mismatch, deadline, abort };

struct OpSpec {
  OpKind kind = OpKind::barrier;
  Plan plan = Plan::none;
  std::size_t count = 0;
  std::uint32_t chunk_bytes = 4;
  std::size_t root = 0;
  Fault injected_fault = Fault::none;
  std::size_t culprit = 0;
  std::uint64_t fault_delay = 0;  // until the culprit's deadline or abort
  std::size_t absent = SIZE_MAX;  // the peer with weight 0 in an all-reduce
  // Whether the all-reduce is an encoded average. Some callers then compute their own sums.
  bool coded = false;
};
inline constexpr CodecId kCodec = CodecId::fp16;  // represents all inputs exactly

inline OpSpec make_op_spec(std::uint64_t seed, Channel channel, Sequence sequence,
                           std::size_t peers) {
  Random random(seed * 1'000'003 + channel * 1'009 + sequence);
  OpSpec spec;
  spec.kind = random.percent(65)   ? OpKind::all_reduce
              : random.percent(70) ? OpKind::broadcast
                                   : OpKind::barrier;
  spec.plan = static_cast<Plan>(random.below(kLastPlan + 1));
  spec.count = spec.kind == OpKind::barrier ? 0 : random.below(random.percent(20) ? 8 : 120);
  spec.chunk_bytes = static_cast<std::uint32_t>(4 * random.between(1, 24));
  spec.root = random.percent(50) ? 0 : random.below(peers);
  if (random.percent(20)) spec.injected_fault = static_cast<Fault>(random.between(1, 3));
  spec.culprit = random.below(peers);
  spec.fault_delay = random.between(1, 2'000);
  if (random.percent(25)) spec.absent = random.below(peers);
  spec.coded = spec.kind == OpKind::all_reduce && random.percent(30);
  if (spec.coded) spec.count = random.below(900);
  return spec;
}

inline float tag_of(Channel channel, Sequence sequence, std::size_t i) {
  return static_cast<float>((channel * 31 + sequence * 7 + i * 13) % 61 + 1);
}
inline float input_value(Channel channel, Sequence sequence, std::size_t peer, std::size_t i) {
  if (i % 2 == 0) return static_cast<float>(1u << peer);
  return tag_of(channel, sequence, i) * static_cast<float>(peer + 1);
}

// Returns the memo that a peer attaches to an op, which is sometimes empty.
inline std::vector<std::byte> memo_of(Channel channel, Sequence sequence, std::size_t peer) {
  if ((sequence + peer) % 3 == 0) return {};
  return {static_cast<std::byte>(channel), static_cast<std::byte>(sequence),
          static_cast<std::byte>(peer)};
}

// Records the outcome of every op on every peer, and checks that the peers agree.
class OutcomeChecker {
 public:
  OutcomeChecker(std::uint64_t seed, std::size_t peers, Failure& failure)
      : seed_(seed), peers_(peers), failure_(failure) {}

  // Marks a peer as lost. Its failures no longer have to agree with the other peers.
  void mark_lost(std::size_t peer) { lost_.insert(peer); }
  // Records the members of a view.
  void add_view(Epoch epoch, const std::vector<std::size_t>& members) { views_[epoch] = members; }

  void completed(std::size_t peer, Channel channel, const Complete& end,
                 const std::vector<float>& out) {
    if (end.code == Code::closed) return;
    const OpSpec spec = make_op_spec(seed_, channel, end.sequence, peers_);
    const std::string where = "op " + std::to_string(end.sequence) + " of channel " +
                              std::to_string(channel) + " at peer " + std::to_string(peer) +
                              " in epoch " + std::to_string(end.epoch) + ": ";
    OpRecord& record = records_[{channel, end.sequence}];
    if (end.code == Code::ok) {
      check_success(peer, channel, end, out, spec, record, where);
    } else {
      check_failure(end, spec, where);
      record.failed.push_back(peer);
      if (record.epoch && is_member(*record.epoch, peer) && !lost_.contains(peer)) {
        failure_.report(where + "failed (" + code_name(end.code) + "), but committed elsewhere");
      }
    }
  }
  [[nodiscard]] bool failed_at(std::size_t peer, Channel channel, Sequence sequence) const {
    const auto record = records_.find({channel, sequence});
    if (record == records_.end()) return false;
    return std::find(record->second.failed.begin(), record->second.failed.end(), peer) !=
           record->second.failed.end();
  }

 private:
  struct OpRecord {
    std::optional<Epoch> epoch;  // the view in which it committed
    std::vector<std::size_t> failed;
  };

  [[nodiscard]] bool is_member(Epoch epoch, std::size_t peer) const {
    const auto view = views_.find(epoch);
    if (view == views_.end()) return false;
    return std::find(view->second.begin(), view->second.end(), peer) != view->second.end();
  }
  void check_success(std::size_t peer, Channel channel, const Complete& end,
                     const std::vector<float>& out, const OpSpec& spec, OpRecord& record,
                     const std::string& where) {
    if (!is_member(end.epoch, peer)) failure_.report(where + "committed by a stranger");
    if (record.epoch && *record.epoch != end.epoch) {
      failure_.report(where + "committed in epoch " + std::to_string(*record.epoch) + " elsewhere");
    }
    record.epoch = end.epoch;
    for (std::size_t other : record.failed) {
      if (is_member(end.epoch, other) && !lost_.contains(other)) {
        failure_.report(where + "committed, but failed at peer " + std::to_string(other));
      }
    }
    if (spec.injected_fault == Fault::mismatch && views_[end.epoch].size() > 1 &&
        is_member(end.epoch, spec.culprit)) {
      failure_.report(where + "committed, though the members disagree");
    }
    if (spec.kind == OpKind::broadcast && !is_member(end.epoch, spec.root)) {
      failure_.report(where + "committed without its root");
    }
    if (!memos_match(channel, end)) failure_.report(where + "brought other memos");
    for (std::size_t i = 0; i < out.size(); ++i) {
      const float want = expected(channel, end, spec, i);
      if (out[i] != want) {
        failure_.report(where + "element " + std::to_string(i) + " is " + std::to_string(out[i]) +
                        ", not " + std::to_string(want));
        return;
      }
    }
  }
  bool memos_match(Channel channel, const Complete& end) {
    std::vector<std::vector<std::byte>> sent;
    for (std::size_t member : views_[end.epoch]) {
      sent.push_back(memo_of(channel, end.sequence, member));
    }
    std::vector<std::vector<std::byte>> received = end.summary.memos;
    received.resize(sent.size());  // the list is empty if all memos are
    return std::is_permutation(sent.begin(), sent.end(), received.begin(), received.end());
  }
  float expected(Channel channel, const Complete& end, const OpSpec& spec, std::size_t i) {
    if (spec.kind == OpKind::broadcast) {
      return input_value(channel, end.sequence, spec.root, i);
    }
    float sum = 0;
    double contributors = 0;
    for (std::size_t member : views_[end.epoch]) {
      if (spec.kind == OpKind::all_reduce && member == spec.absent) continue;
      sum += input_value(channel, end.sequence, member, i);
      ++contributors;
    }
    if (!spec.coded || contributors == 0) return sum;
    const auto average = static_cast<float>(static_cast<double>(sum) / contributors);
    if (views_[end.epoch].size() == 1) return average;
    return kernels::fp16_to_float(kernels::float_to_fp16(average));
  }
  void check_failure(const Complete& end, const OpSpec& spec, const std::string& where) {
    const bool root_lost = end.code == Code::peer_lost && spec.kind == OpKind::broadcast &&
                           !is_member(end.epoch, spec.root);
    const bool mismatch = end.code == Code::mismatch && spec.injected_fault == Fault::mismatch;
    const bool deadline = end.code == Code::deadline && spec.injected_fault == Fault::deadline;
    const bool aborted = end.code == Code::aborted && spec.injected_fault == Fault::abort;
    if (!root_lost && !mismatch && !deadline && !aborted) {
      failure_.report(where + "failed without a cause: " + code_name(end.code));
    }
  }

  std::uint64_t seed_;
  std::size_t peers_;
  Failure& failure_;
  std::set<std::size_t> lost_;
  std::map<Epoch, std::vector<std::size_t>> views_;
  std::map<std::pair<Channel, Sequence>, OpRecord> records_;
};

}  // namespace atoll_core::sim
