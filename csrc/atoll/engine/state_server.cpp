#include "atoll/engine/state_server.h"

#include <optional>
#include <span>

#include "atoll/base/endian.h"
#include "atoll/base/limits.h"
#include "atoll/engine/fetcher.h"

namespace atoll_core {

namespace {

// The part of a buffer that a request names, if there is one.
std::optional<std::span<const std::byte>> part_of(const Engine::Published& state,
                                                  const FrameHeader& request,
                                                  std::uint64_t length) {
  const bool any = request.epoch == kAnyOpNumber && request.channel == 0;
  if ((!any && request.epoch != state.op_number) || request.channel >= state.buffers.size() ||
      length > limits::kMaxStateRequestBytes) {
    return std::nullopt;
  }
  const std::span<const std::byte> buffer = state.buffers[request.channel];
  if (request.offset > buffer.size()) {
    return std::nullopt;
  }
  const auto rest = buffer.subspan(static_cast<std::size_t>(request.offset));
  if (length <= rest.size()) {
    return rest.first(static_cast<std::size_t>(length));
  }
  // A joiner cannot know the manifest's size in advance, so it may ask for too much.
  return request.channel == 0 ? std::optional(rest) : std::nullopt;
}

}  // namespace

void StateServer::publish(std::shared_ptr<const Engine::Published> state) {
  if (!state) {
    now_ = before_ = Served{};
    return;
  }
  if (now_.state && now_.state->op_number == state->op_number) {
    now_.state = std::move(state);
    return;
  }
  if (!state->keeps_former) {
    before_ = Served{};
  } else if (!before_.asked) {
    before_ = now_.asked ? std::move(now_) : Served{};
  }
  before_.asked = false;
  now_ = Served{std::move(state), false};
}

std::variant<Donation, OutFrame> StateServer::answer(const FrameHeader& request, std::uint64_t length,
                                               std::size_t outstanding) {
  FrameHeader header;
  header.channel = request.channel;
  header.sequence = request.sequence;
  header.offset = request.offset;
  header.epoch = now_.state ? now_.state->op_number : kAnyOpNumber;
  if (outstanding < limits::kMaxStateRequestsPerPeer) {
    for (Served* const served : {&now_, &before_}) {
      if (!served->state) continue;
      if (const auto part = part_of(*served->state, request, length)) {
        served->asked = true;
        header.type = FrameType::state_data;
        header.epoch = served->state->op_number;
        return Donation{header, *part, served->state};
      }
    }
  }
  if (now_.state && request.epoch == now_.state->op_number &&
      request.channel < now_.state->buffers.size() &&
      now_.state->buffers[request.channel].empty()) {
    ++withheld_;
  }
  header.type = FrameType::state_nack;
  header.length = 8;
  OutFrame nack;
  nack.header = encode_header(header);
  nack.owned.resize(8);
  store_le(nack.owned.data(), header.epoch);
  nack.payload = nack.owned;
  return nack;
}

}  // namespace atoll_core
