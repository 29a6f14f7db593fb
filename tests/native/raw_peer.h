// A blocking TCP client with which tests send arbitrary bytes, valid or not, to an engine.
#pragma once

#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

#include <cstring>
#include <span>
#include <utility>
#include <vector>

#include "atoll/net/fd.h"
#include "atoll/net/handshake.h"
#include "island.h"

namespace atoll_core::testing {

// Returns a blocking socket that is connected to a loopback port.
inline Fd connected_socket(std::uint16_t port) {
  Fd socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  const Address to = resolve("127.0.0.1", port, true).value().at(0);
  EXPECT_EQ(::connect(socket.get(), reinterpret_cast<const sockaddr*>(&to.storage), to.length), 0)
      << strerror(errno);
  return socket;
}

// Reserves a loopback port without listening on it, so that connections to it are refused.
inline Fd bound_socket() {
  Fd socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  const Address any = resolve("127.0.0.1", 0, true).value().at(0);
  EXPECT_EQ(::bind(socket.get(), reinterpret_cast<const sockaddr*>(&any.storage), any.length), 0);
  return socket;
}

class RawPeer {
 public:
  explicit RawPeer(std::uint16_t port) : fd_(connected_socket(port)) {}
  explicit RawPeer(Fd connected) : fd_(std::move(connected)) {}
  void send(std::span<const std::byte> bytes) const {
    ::send(fd_.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL);
  }
  void send(const FrameHeader& header, std::span<const std::byte> payload = {}) const {
    send(encode_header(header));
    send(payload);
  }
  void send_hello(const Hello& hello) const { send(encode_greeting(FrameType::hello, hello)); }
  // Reads `bytes` bytes, or fewer if the connection closes or the timeout expires.
  [[nodiscard]] std::vector<std::byte> receive(std::size_t bytes, Nanos timeout = kTimeout) const {
    std::vector<std::byte> data(bytes);
    std::size_t filled = 0;
    const Nanos deadline = monotonic_now() + timeout;
    while (filled < bytes && wait_readable(deadline)) {
      const ssize_t got = ::recv(fd_.get(), data.data() + filled, bytes - filled, 0);
      if (got <= 0) {
        break;
      }
      filled += static_cast<std::size_t>(got);
    }
    data.resize(filled);
    return data;
  }
  // Returns whether the engine closes or resets the connection without sending another byte.
  [[nodiscard]] bool is_closed(Nanos timeout = kTimeout) const {
    return wait_readable(monotonic_now() + timeout) && receive(1).empty();
  }
  [[nodiscard]] bool is_acknowledged() const {
    return parse_greeting(FrameType::hello_ack, receive(kGreetingBytes)).ok();
  }
  void shut_writing() const { ::shutdown(fd_.get(), SHUT_WR); }
  void hang_up() { fd_.reset(); }
  void reset() {
    const linger no_linger{1, 0};
    ::setsockopt(fd_.get(), SOL_SOCKET, SO_LINGER, &no_linger, sizeof no_linger);
    fd_.reset();
  }

 private:
  [[nodiscard]] bool wait_readable(Nanos deadline) const {
    const Nanos left = deadline - monotonic_now();
    pollfd ready{fd_.get(), POLLIN, 0};
    return left > 0 && ::poll(&ready, 1, static_cast<int>(left / kMillisecond) + 1) > 0;
  }
  Fd fd_;
};

// A raw peer does not redial, so waiting for its repair would only cost time.
inline EngineOptions with_short_grace(unsigned number) {
  EngineOptions options = options_of(number);
  options.repair_grace = 50 * kMillisecond;
  return options;
}

inline Hello hello_to(const Island& island, unsigned from) {
  Hello hello;
  hello.sender = id_of(from);
  hello.receiver = island.id;
  hello.nonce = random_nonce();
  hello.secret[0] = 7;
  return hello;
}

// Returns a raw peer that has established a single-connection link to the island.
inline RawPeer linked_raw_peer(Island& island, unsigned number) {
  island.engine->expect(id_of(number));
  RawPeer raw(island.engine->port());
  raw.send_hello(hello_to(island, number));
  EXPECT_TRUE(raw.is_acknowledged());
  island.await_up(id_of(number));
  return raw;
}

}  // namespace atoll_core::testing
