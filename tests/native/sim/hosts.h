// The simulated network's view of the peers. `peer` indexes all peers that ever exist in a run.
#pragma once

#include <functional>
#include <string>

#include "atoll/collective/core.h"

namespace atoll_core::sim {

class Hosts {
 public:
  virtual ~Hosts() = default;
  virtual Core& core(std::size_t peer) = 0;
  // Returns whether the peer's core is running. A closed peer still flushes its queued frames.
  [[nodiscard]] virtual bool alive(std::size_t peer) const = 0;
  // Returns whether the peer's process exists and accepts connections.
  [[nodiscard]] virtual bool exists(std::size_t peer) const = 0;
  // Returns the time until which the peer's process is stopped, or 0.
  [[nodiscard]] virtual Nanos stopped_until(std::size_t peer) const = 0;
  [[nodiscard]] virtual const PeerId& id(std::size_t peer) const = 0;
  // Handles the core's pending actions. Call it after every call into a core.
  virtual void take_actions(std::size_t peer) = 0;
  // Runs `action` after `delay`, once the peer's process is not stopped, if the peer is still
  // alive.
  virtual void on_peer(std::size_t peer, std::uint64_t delay, std::function<void()> action) = 0;
  // Ends the link between two live peers after a repair has timed out. Returns false, and does
  // nothing, if no member would remain.
  virtual bool part(std::size_t one, std::size_t two) = 0;
  // Reports that a closed peer disappeared before all its frames were delivered.
  virtual void left_early(std::size_t peer) = 0;
  virtual void note(const std::string& what) = 0;  // adds a line to the trace
};

}  // namespace atoll_core::sim
