#include "atoll/collective/run.h"

#include <algorithm>
#include <utility>

#include "atoll/collective/early_frames.h"

namespace atoll_core {

Code code_of(Reason reason) {
  switch (reason) {
    case Reason::none:
      return Code::ok;
    case Reason::mismatch:
      return Code::mismatch;
    case Reason::deadline:
      return Code::deadline;
    case Reason::aborted:
      return Code::aborted;
    case Reason::root_lost:
      return Code::peer_lost;
    case Reason::view_changed:
      return Code::view_changed;
  }
  return Code::aborted;
}

Reason more_severe(Reason a, Reason b) {
  if (a == Reason::none || b == Reason::none) return std::max(a, b);
  // Members that prepared an op for different views probably also disagree about its sizes.
  if (a == Reason::view_changed || b == Reason::view_changed) return Reason::view_changed;
  return std::min(a, b);
}

void RunContext::enter(const View& next, Rank rank) {
  view = next;
  pair_epoch = next.epoch;
  self = rank;
  eager.assign(view.size(), EagerLoad{});
  send_queues.assign(view.size(), {});
}

Epoch RunContext::epoch_of(Channel wire) const {
  return (wire & kExchangeBit) != 0 ? pair_epoch : view.epoch;
}

void RunContext::schedule(Rank to, Run& run) {
  Run::MemberState& receiver = run.member_state(to);
  if (receiver.scheduled) return;
  receiver.scheduled = true;
  std::vector<Run*>& queue = send_queues[to];
  if (queue.empty()) actions.emplace_back(DataReady{view.members[to]});
  const auto less_urgent = [&run](const Run* other) {
    return other->params_.priority < run.params_.priority;
  };
  queue.insert(std::find_if(queue.begin(), queue.end(), less_urgent), &run);
}

void RunContext::unschedule(Run& run) {
  for (std::vector<Run*>& queue : send_queues) std::erase(queue, &run);
  for (Run::MemberState& member : run.members_) member.scheduled = false;
}

template <typename Visit>
void Run::for_each_other(Visit visit) {
  if (params_.pair) {
    visit(params_.partner, members_[0]);
    return;
  }
  for (Rank rank = 0; rank < context_.view.size(); ++rank) {
    if (rank != context_.self) visit(rank, members_[rank]);
  }
}

FrameHeader Run::header(FrameType type) const {
  FrameHeader header;
  header.type = type;
  header.channel = params_.wire_channel;
  header.epoch = context_.epoch_of(params_.wire_channel);
  header.sequence = params_.sequence;
  header.sender_rank = context_.self;
  return header;
}

const Weights& Run::reset_weights(Rank members, Rank self, double own) {
  weights_.begin(members, self, own);
  return weights_;
}

void Run::begin(const Params& params, std::unique_ptr<PlanRun> plan) {
  params_ = params;
  plan_ = std::move(plan);
  members_.resize(params.pair ? 1 : context_.view.size());
  others_ = params.pair ? 1 : context_.view.size() - 1;
  starts_missing_ = others_;
  island_.assign(params.pair ? 0 : context_.view.island.size(), IslandPeer{});
  if (!params.pair) {
    notes_.assign(context_.view.size(), 0);
    notes_[context_.self] = params.description.note;
    memos_.clear();
    set_memo(context_.self, params.memo);
  }
  notify(FrameType::start, 0);
  if (plan_) plan_->begin(*this);
}

void Run::fail(Reason reason) {
  check(reason != Reason::none && reason_ == Reason::none, "a run fails once, for a reason");
  reason_ = reason;
  outcome_ = more_severe(outcome_, reason);
  drop_plan();
  notify_island(static_cast<std::uint16_t>(reason));
  notify(FrameType::done, static_cast<std::uint16_t>(reason));
}

void Run::announce() {
  if (done_sent_ || failed() || !all_started() || (plan_ && !plan_->complete())) return;
  if (!has_result_) notify_island(0);
  has_result_ = true;
  if (island_held_ < island_peer_count()) return;
  done_sent_ = true;
  if (!params_.sends_done) return;
  if (uses_tree()) {
    advance_tree();
  } else {
    notify(FrameType::done, 0);
  }
}

bool Run::uses_tree() const {
  return !params_.pair && context_.view.size() > context_.flat_done_members;
}

// Reports this member's subtree as done once it is. Rank r's children are 2r+1 and 2r+2.
void Run::advance_tree() {
  const Rank first = 2 * context_.self + 1;
  const Rank members = context_.view.size();
  const Rank children = first >= members ? 0 : std::min<Rank>(2, members - first);
  if (!done_sent_ || failed() || branch_done_sent_ || branches_done_ < children) return;
  branch_done_sent_ = true;
  if (context_.self != 0) {
    notify_one((context_.self - 1) / 2, kBranchDone);
  } else {
    everyone_done_ = true;
  }
  if (!everyone_done_) return;
  for (Rank child = first; child < first + children; ++child) notify_one(child, kEveryoneDone);
}

Verdict Run::handle_tree_done(Rank from, std::uint16_t phase) {
  if (!uses_tree()) return Verdict::invalid;
  MemberState& sender = member_state(from);
  if (phase == kBranchDone) {
    if (from == 0 || (from - 1) / 2 != context_.self) return Verdict::invalid;
    if (!sender.done) ++branches_done_;
    sender.done = true;
    advance_tree();
    return Verdict::accepted;
  }
  // A correct root sends kEveryoneDone only after this member's subtree has reported.
  if (context_.self == 0 || from != (context_.self - 1) / 2) return Verdict::invalid;
  if (failed() || everyone_done_) return Verdict::accepted;
  if (!branch_done_sent_) return Verdict::invalid;
  everyone_done_ = true;
  const Rank first = 2 * context_.self + 1;
  for (Rank child = first; child < first + 2 && child < context_.view.size(); ++child) {
    notify_one(child, kEveryoneDone);
  }
  return Verdict::accepted;
}

void Run::answered() {
  if (plan_) plan_->answered(*this);
}

void Run::drop_plan() {
  if (!plan_) return;
  context_.unschedule(*this);
  for (MemberState& member : members_) member.chunks.clear();
  report_ = plan_->report();
  plan_.reset();
  context_.actions.emplace_back(Release{params_.op});
}

Summary Run::summary() const {
  Summary summary{params_.description.plan,
                  context_.view.size(),
                  0,
                  0,
                  plan_ ? plan_->report() : report_,
                  {},
                  notes_,
                  memos_,
                  params_.description.chunk_bytes};
  if (params_.description.reduction != Reduction::none) {
    summary.contributors = weights_.contributors();
    summary.total_weight = weights_.total();
    summary.weights = weights_.all();
  }
  return summary;
}

void Run::end() {
  if (members_.empty()) return;
  for_each_other([this](Rank rank, MemberState& member) { release_eager(rank, member); });
  context_.unschedule(*this);
  plan_.reset();
  report_ = {};
  members_.clear();
  island_.clear();
  params_ = {};
  island_held_ = island_failed_ = 0;
  others_ = starts_missing_ = members_done_ = members_failed_ = 0;
  reason_ = outcome_ = Reason::none;
  has_result_ = done_sent_ = has_deferred_frames = false;
  branches_done_ = 0;
  branch_done_sent_ = everyone_done_ = false;
}

bool Run::settled() const {
  if (failed()) return members_failed_ == others_ && island_failed_ == island_peer_count();
  if (!done_sent_ || !params_.awaits_done) return done_sent_;
  return uses_tree() ? everyone_done_ : members_done_ == others_;
}

void Run::notify(FrameType type, std::uint16_t phase) {
  FrameHeader control = header(type);
  control.phase = phase;
  std::vector<std::byte> payload;
  if (type == FrameType::start) payload = encode_start(params_.description, params_.memo);
  control.length = static_cast<std::uint32_t>(payload.size());
  for_each_other([&](Rank rank, MemberState&) {
    Send action{context_.view.members[rank], control, {}, payload, nullptr, 0};
    context_.actions.emplace_back(std::move(action));
  });
}

void Run::notify_one(Rank to, std::uint16_t phase) {
  FrameHeader control = header(FrameType::done);
  control.phase = phase;
  context_.actions.emplace_back(Send{context_.view.members[to], control, {}, {}, nullptr, 0});
}

std::size_t Run::island_peer_count() const {
  return island_.empty() ? 0 : island_.size() - 1;
}

void Run::notify_island(std::uint16_t phase) {
  if (island_.empty()) return;
  FrameHeader control = header(FrameType::held);
  control.phase = phase;
  const PeerId& self = context_.view.members[context_.self];
  for (const PeerId& peer : context_.view.island) {
    if (peer != self) context_.actions.emplace_back(Send{peer, control, {}, {}, nullptr, 0});
  }
}

void Run::send(Rank to, std::uint16_t phase, std::uint64_t offset, std::uint32_t length) {
  MemberState& receiver = member_state(to);
  receiver.chunks.push_back({offset, length, phase});
  if (may_send(to, receiver)) context_.schedule(to, *this);
}

// Returns whether the next chunk for member `to` may be sent. Until its START arrives, a member
// receives only the eager allowance.
bool Run::may_send(Rank to, MemberState& receiver) {
  if (receiver.chunks.empty()) return false;
  if (receiver.started) return true;
  if (receiver.awaits_start) return false;
  const EagerLoad& load = context_.eager[to];
  const std::size_t bytes = receiver.chunks.front().length;
  receiver.awaits_start = receiver.eager_bytes + bytes > context_.eager_bytes ||
                          load.bytes + bytes > EagerLoad::kMaxBytes ||
                          load.frames >= EagerLoad::kMaxFrames;
  return !receiver.awaits_start;
}

bool Run::pull(Rank to, Send& frame) {
  MemberState& receiver = member_state(to);
  if (!may_send(to, receiver)) {
    receiver.scheduled = false;
    return false;
  }
  const Chunk chunk = receiver.chunks.front();
  receiver.chunks.pop_front();
  if (!receiver.started) {
    receiver.eager_bytes += chunk.length;
    ++receiver.eager_frames;
    context_.eager[to].bytes += chunk.length;
    ++context_.eager[to].frames;
  }
  Payload payload = plan_->payload(to, chunk.phase, chunk.offset);
  check(payload.bytes.size() == chunk.length, "a plan's payload is not as long as announced");
  FrameHeader data = header(FrameType::data);
  data.phase = chunk.phase;
  data.length = chunk.length;
  data.offset = chunk.offset;
  frame =
      Send{context_.view.members[to], data, payload.bytes, {}, std::move(payload.keep), params_.op};
  return true;
}

void Run::release_eager(Rank rank, MemberState& member) {
  context_.eager[rank].bytes -= member.eager_bytes;
  context_.eager[rank].frames -= member.eager_frames;
  member.eager_bytes = 0;
  member.eager_frames = 0;
}

std::span<std::byte> Run::place(Rank from, const FrameHeader& header) {
  if (!plan_ || header.type != FrameType::data) return {};
  return plan_->place({from, header.phase, header.offset, header.length});
}

Verdict Run::handle(Rank from, const FrameHeader& header, std::span<const std::byte> payload) {
  switch (header.type) {
    case FrameType::start:
      return handle_start(from, payload);
    case FrameType::data:
      return handle_data(from, header, payload);
    case FrameType::done:
      return handle_done(from, header);
    default:
      return Verdict::invalid;
  }
}

Verdict Run::handle_start(Rank from, std::span<const std::byte> payload) {
  const Result<StartPayload> start = parse_start(payload);
  if (!start.ok()) return Verdict::invalid;
  const OpDescription& description = start.value().description;
  const bool equal = params_.description.same_op(description);
  MemberState& sender = member_state(from);
  if (sender.started) return equal || failed() ? Verdict::accepted : Verdict::invalid;
  sender.started = true;
  --starts_missing_;
  release_eager(from, sender);
  if (!equal && !failed()) fail(Reason::mismatch);
  if (!params_.pair) {
    weights_.set(from, description.weight);
    notes_[from] = description.note;
    set_memo(from, start.value().memo);
  }
  if (may_send(from, sender)) context_.schedule(from, *this);
  if (plan_) plan_->on_start(from, *this);
  return Verdict::accepted;
}

void Run::set_memo(Rank from, std::span<const std::byte> memo) {
  if (memo.empty()) return;
  memos_.resize(context_.view.size());
  memos_[from].assign(memo.begin(), memo.end());
}

Verdict Run::handle_data(Rank from, const FrameHeader& header, std::span<const std::byte> payload) {
  if (failed()) return Verdict::accepted;
  const ChunkId chunk{from, header.phase, header.offset, header.length};
  if (plan_ && plan_->deliver(chunk, payload, *this)) return Verdict::accepted;
  return all_started() ? Verdict::invalid : Verdict::deferred;
}

Verdict Run::handle_held(std::size_t index, const FrameHeader& header) {
  if (header.length != 0 || header.phase > kLastReason || index >= island_.size()) {
    return Verdict::invalid;
  }
  const auto reason = static_cast<Reason>(header.phase);
  IslandPeer& sender = island_[index];
  if (sender.reason != Reason::none) return Verdict::accepted;
  if (reason == Reason::none) {
    if (!sender.held) ++island_held_;
    sender.held = true;
    return Verdict::accepted;
  }
  if (sender.held) --island_held_;
  sender.reason = reason;
  ++island_failed_;
  outcome_ = more_severe(outcome_, reason);
  if (!failed()) fail(reason);
  return Verdict::accepted;
}

Verdict Run::handle_done(Rank from, const FrameHeader& header) {
  if (header.length != 0) return Verdict::invalid;
  if (header.phase == kBranchDone || header.phase == kEveryoneDone) {
    return handle_tree_done(from, header.phase);
  }
  if (header.phase > kLastReason || (header.phase == 0 && uses_tree())) return Verdict::invalid;
  const auto reason = static_cast<Reason>(header.phase);
  MemberState& sender = member_state(from);
  if (reason == Reason::none) {
    if (!sender.done) ++members_done_;
    sender.done = true;
    return Verdict::accepted;
  }
  if (sender.reason != Reason::none) return Verdict::accepted;
  if (sender.done && !uses_tree()) --members_done_;
  sender.done = true;
  sender.reason = reason;
  ++members_failed_;
  outcome_ = more_severe(outcome_, reason);
  if (!failed()) fail(reason);
  return Verdict::accepted;
}

}  // namespace atoll_core
