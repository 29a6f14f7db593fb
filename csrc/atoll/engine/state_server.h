// The server side of state transfer: keeps the published state and answers requests for it.
// fetcher.h is the other side. Does no I/O; reactor thread only. Each reply keeps the memory that
// it is sent from alive.
#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <variant>

#include "atoll/engine/engine.h"
#include "atoll/net/send_queue.h"
#include "atoll/wire/frame.h"

namespace atoll_core {

// A fetch may take longer than a round, so the previous state stays available. It is dropped when
// no peer has requested it between two publications, or when the publisher knows that no peer is
// joining.
class StateServer {
 public:
  void publish(std::shared_ptr<const Engine::Published> state);

  // Answers a STATE_REQUEST for `length` bytes with the bytes or a STATE_NACK. The peer has
  // `outstanding` other requests open.
  [[nodiscard]] std::variant<StateReply, OutFrame> answer(const FrameHeader& request,
                                                          std::uint64_t length,
                                                          std::size_t outstanding);

  // Counts requests for buffers of the current state that were published empty. A lazy publisher
  // watches this to learn when the real bytes are needed.
  [[nodiscard]] std::uint64_t withheld() const { return withheld_; }

 private:
  struct Served {
    std::shared_ptr<const Engine::Published> state;
    bool requested = false;  // since the last publication
  };

  Served current_;
  Served previous_;
  std::uint64_t withheld_ = 0;
};

}  // namespace atoll_core
