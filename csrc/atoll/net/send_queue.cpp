#include "atoll/net/send_queue.h"

#include <algorithm>
#include <utility>

namespace atoll_core {

void SendQueue::take_state_frame(OutFrame& frame) {
  StateReply reply = std::move(state_replies_.front());
  state_replies_.pop_front();
  const std::size_t bytes = std::min(reply.rest.size(), kStateChunkBytes);
  const bool last = bytes == reply.rest.size();
  reply.header.length = static_cast<std::uint32_t>(bytes);
  reply.header.phase = last ? kLastPhase : 0;
  frame = OutFrame{};
  frame.header = encode_header(reply.header);
  frame.payload = reply.rest.first(bytes);
  frame.keep = reply.keep;
  if (!last) {
    reply.header.offset += bytes;
    reply.rest = reply.rest.subspan(bytes);
    state_replies_.push_back(std::move(reply));  // round robin among requests
  }
}

void SendQueue::purge(OpId op) {
  std::erase_if(control_, [op](const OutFrame& frame) { return frame.op == op; });
}

}  // namespace atoll_core
