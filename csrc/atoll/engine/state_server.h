// The holder's side of state transfer: what is published, and the answers to requests. Pure; the
// reactor's thread. Published memory is held by whatever still sends from it.
#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <variant>

#include "atoll/engine/engine.h"
#include "atoll/net/send_queue.h"
#include "atoll/wire/frame.h"

namespace atoll_core {

// Fetching the state may take longer than a round. So the previous revision stays available until
// nobody has asked for it between two publications, or the publisher knows that nobody is joining.
class StateServer {
 public:
  void publish(std::shared_ptr<const Engine::Published> state);
  // Answers a STATE_REQUEST for `length` bytes with the bytes or a STATE_NACK. The peer has
  // `outstanding` other requests open.
  [[nodiscard]] std::variant<Donation, OutFrame> answer(const FrameHeader& request,
                                                        std::uint64_t length,
                                                        std::size_t outstanding);
  // Requests for bytes of the present revision that its publisher has kept back: it publishes empty
  // buffers until somebody asks.
  [[nodiscard]] std::uint64_t withheld() const { return withheld_; }

 private:
  struct Served {
    std::shared_ptr<const Engine::Published> state;
    bool asked = false;  // for it, since something was published last
  };

  Served now_;
  Served before_;
  std::uint64_t withheld_ = 0;
};

}  // namespace atoll_core
