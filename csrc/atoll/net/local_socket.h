// Unix sockets over which peers on one host shake hands and pass file descriptors. Thread-safe.
//
// The sockets have abstract names, which belong to a network namespace and vanish with their
// process. They preserve message boundaries (SOCK_SEQPACKET), so a greeting arrives whole or not at
// all.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "atoll/base/ids.h"
#include "atoll/base/result.h"
#include "atoll/net/fd.h"

namespace atoll_core {

// The name of a peer's Unix socket. It includes the peer's TCP port, so that dialling another port,
// such as a tunnel or proxy, uses the network.
struct LocalName {
  PeerId peer;
  std::uint16_t port = 0;
};

Result<Fd> listen_locally(const LocalName& name);

// Connects without blocking. Fails if nothing listens or the backlog is full.
Result<Fd> connect_locally(const LocalName& name);

// Returns whether the other end runs as the same user as this process. For a listening peer, the
// user that called listen() counts.
[[nodiscard]] bool same_user(int socket);

// Sends one message with file descriptors. The caller keeps ownership of them.
Status send_message(int socket, std::span<const std::byte> bytes, std::span<const int> fds);
struct Message {
  std::size_t bytes = 0;  // 0 if nothing has arrived; exceeds the buffer's size if truncated
  std::vector<Fd> fds;
};

// Receives one message and up to `max_fds` descriptors. Fails with `io` if the socket is closed or
// broken.
Result<Message> receive_message(int socket, std::span<std::byte> buffer, std::size_t max_fds);

}  // namespace atoll_core
