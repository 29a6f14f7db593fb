// The hosts of an emulated network: network namespaces with one TUN device each. It needs root and
// a single-threaded process, because it briefly enters each namespace to set it up.
//
// The namespaces are named (NAME-0, NAME-1, ... under /run/netns) so that other programs can start
// processes in them, which means that they outlive a crashed emulator. Each lab therefore holds a
// file lock, which the kernel releases when the process exits, and a new lab first removes the
// namespaces of unlocked labs. This is safe because a lab takes its lock before creating any
// namespace.
#pragma once

#include <string>
#include <vector>

#include "network.h"

namespace wan {

struct HostOptions {
  std::string name;  // the lab's name
  Host hosts = 2;
  int mtu = 1500;
  bool offload = true;     // enables TCP segmentation offload
  std::string congestion;  // TCP congestion control; the machine's default if empty
};

// Addresses are 10.77.0.1, 10.77.0.2, ...
[[nodiscard]] std::uint32_t address_bits(Host host);
[[nodiscard]] std::string namespace_of(const std::string& lab, Host host);

class Hosts {
 public:
  // Creates the hosts. On failure it cleans up and throws std::runtime_error with a one-line
  // reason.
  explicit Hosts(const HostOptions& options);
  ~Hosts();  // removes the namespaces; processes in them lose their network
  Hosts(const Hosts&) = delete;
  Hosts& operator=(const Hosts&) = delete;

  [[nodiscard]] int device(Host host) const { return devices_[host]; }

  // Removes the labs of emulators that have died, and returns their names.
  static std::vector<std::string> remove_leftovers();

 private:
  void make(Host host);
  void remove();

  HostOptions options_;
  int lock_ = -1;
  std::vector<int> devices_;
};

}  // namespace wan
