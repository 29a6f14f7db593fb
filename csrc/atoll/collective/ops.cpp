// The life cycle of an op on its channel: queued, started, done or failed, committed. run.h
// describes the commit rule.

#include "atoll/collective/planning.h"
#include "atoll/collective/state.h"

namespace atoll_core {

// Builds the description that START carries and that all members must agree on.
OpDescription Core::State::describe(const OpRequest& request) const {
  OpDescription description;
  description.kind = request.kind == OpKind::recv ? OpKind::send : request.kind;
  description.dtype = request.dtype;
  description.count = request.count;
  description.note = request.note;
  if (request.kind == OpKind::barrier) return description;
  if (is_reducing(request.kind)) {
    description.reduction = request.reduction;
    description.codec = request.codec.id;
    description.rounding = request.codec.rounding;
    description.weight = request.weight;
  } else if (request.kind == OpKind::broadcast) {
    const auto root = ranks.find(request.root);
    description.root = root == ranks.end() ? 0 : root->second;
  } else if (request.kind == OpKind::send || request.kind == OpKind::recv) {
    description.root = request.kind == OpKind::send ? context.self : ranks.at(request.partner);
  } else if (request.kind == OpKind::all_gather) {
    description.digest = digest_of(request.counts);
    if (!request.counts.empty()) description.count = 0;  // differs between members
  }
  const Choice choice = choose(request, context.view, options);
  if (request.kind == OpKind::all_reduce) description.plan = choice.plan;
  description.chunk_bytes = choice.chunk_bytes;
  return description;
}

// Returns the reason why this view cannot run the op, or none.
Reason Core::State::check_against_view(const OpRequest& request) const {
  if (request.epoch != 0 && (request.epoch < members_since || request.epoch > context.view.epoch)) {
    return Reason::view_changed;
  }
  if (request.kind == OpKind::broadcast && !ranks.contains(request.root)) return Reason::root_lost;
  return sizes_fit_view(request, context.self, context.view.size()) ? Reason::none
                                                                    : Reason::mismatch;
}

bool Core::State::may_start(const ChannelState& channel) const {
  if (!member || frozen || fenced || channel.queue.empty()) return false;
  if (!pending) return true;
  const auto first_op = pending->first_ops.find(channel.id);
  return first_op != pending->first_ops.end() && channel.committed < first_op->second;
}

// Advances the channel as far as possible: the running op sends its control frames and commits, the
// next one starts, and so on.
void Core::State::advance(ChannelState& channel) {
  if (closed || frozen) return;
  for (;;) {
    if (channel.running) {
      channel.run.announce();
      if (!channel.run.settled()) return;
      const Reason reason = channel.run.outcome();
      commit(channel, code_of(reason), reason);
      if (pending && try_switch()) return;  // the switch has advanced all channels
    }
    if (!may_start(channel)) return;
    start(channel);
  }
}

void Core::State::start(ChannelState& channel) {
  Op& op = *channel.queue.front();
  Reason reason = op.reason == Reason::none ? check_against_view(op.request) : op.reason;
  if (reason == Reason::none && op.input_consumed) reason = Reason::view_changed;
  Run::Params params;
  params.wire_channel = channel.id;
  params.sequence = channel.committed;
  params.op = op.request.id;
  params.description = describe(op.request);
  params.memo = op.request.memo;
  params.priority = op.request.priority;
  channel.running = true;
  const Weights& weights =
      channel.run.reset_weights(context.view.size(), context.self, params.description.weight);
  std::unique_ptr<PlanRun> plan;
  if (reason == Reason::none) {
    if (in_place(op.request)) {
      op.input_consumed = works_in_place(params.description);
      if (!op.input_consumed) back_up_input(op.request);
    }
    plan = make_plan(op.request, params.description, context.self, context.view, weights, workers);
  }
  channel.run.begin(params, std::move(plan));
  if (reason != Reason::none) channel.run.fail(reason);
  if (early.empty()) return;
  replay_early_from_island(channel.run);
  replay_early_from_members(channel.run);
}

// Commits the front op, and reports `code` to its caller if the caller is still waiting.
void Core::State::commit(ChannelState& channel, Code code, Reason reason) {
  std::unique_ptr<Op> op = std::move(channel.queue.front());
  channel.queue.pop_front();
  channel.running = false;
  const Summary summary = code == Code::ok ? channel.run.summary() : Summary{};
  end_run(channel.run);
  if (!op->detached) complete(*op, code, context.view.epoch, channel.committed, summary);
  ++channel.committed;
  channel.failed_last.reset();
  if (code == Code::ok) {
    ++tally.ops_committed;
  } else {
    op->reason = reason == Reason::none ? Reason::aborted : reason;
    channel.failed_last = std::move(op);
  }
}

// Resets the front op after the loss of a member, so that it restarts in the next view.
void Core::State::prepare_rerun(ChannelState& channel) {
  end_run(channel.run);
  channel.running = false;
  const Op& op = *channel.queue.front();
  ++tally.ops_rerun;
  if (op.detached) return;
  context.actions.emplace_back(Release{op.request.id});
  if (op.request.deadline != kNever) deadlines.emplace(op.request.deadline, op.request.id);
}

// Fails an op that has timed out or been aborted. The caller is released immediately, but the op
// stays in the queue because the other members will still run it.
void Core::State::expire(Op& op, Reason reason) {
  if (is_pairwise(op.request.kind)) {
    expire_exchange(op, reason);
    return;
  }
  ChannelState& channel = channels.at(op.request.channel);
  const bool running = channel.running && channel.queue.front().get() == &op;
  if (running && channel.run.has_result()) return;  // too late: success is already announced
  op.reason = running && channel.run.failed() ? channel.run.outcome() : reason;
  if (running) channel.run.drop_plan();
  complete(op, code_of(op.reason), context.view.epoch, channel.number_of(op));
  if (!running || frozen) return;
  if (!channel.run.failed()) channel.run.fail(op.reason);
  advance(channel);
}

// Resumes the op after its caller has put a piece. A frozen epoch ignores the piece, because the op
// will rerun.
void Core::State::answered(const Op& op) {
  ChannelState& channel = channels.at(op.request.channel);
  if (closed || frozen || !channel.running || channel.queue.front().get() != &op) return;
  channel.run.answered();
  advance(channel);
}

}  // namespace atoll_core
