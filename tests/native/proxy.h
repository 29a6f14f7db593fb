// A TCP proxy that injects faults between two engines: it cuts connections and flips bits.
#pragma once

#include <gtest/gtest.h>
#include <poll.h>
#include <sys/socket.h>

#include <atomic>
#include <cerrno>
#include <functional>
#include <memory>
#include <random>
#include <thread>
#include <utility>
#include <vector>

#include "atoll/net/socket.h"
#include "atoll/net/wakeup.h"

namespace atoll_core::testing {

class Proxy {
 public:
  struct Faults {
    std::uint64_t seed = 1;
    std::size_t cut_every = 0;  // mean bytes between cuts; 0 disables them
    int cut_all_every = 0;      // one cut in this many hits all connections; 0 for never
    int corrupt_every = 0;      // one chunk in this many has a flipped bit; 0 for never
  };

  Proxy(std::uint16_t target, const Faults& faults)
      : target_(target),
        faults_(faults),
        random_(faults.seed),
        listener_(std::move(listen_on("127.0.0.1", 0).value())),
        wakeup_(std::move(Wakeup::create().value())) {
    next_cut_ = bytes_until_cut();
    thread_ = std::thread([this] { run(); });
  }
  ~Proxy() {
    stopping_ = true;
    wakeup_.notify();
    thread_.join();
  }
  [[nodiscard]] std::uint16_t port() const { return local_port(listener_.get()); }
  [[nodiscard]] int cuts() const { return cuts_; }
  [[nodiscard]] int corruptions() const { return corruptions_; }
  void cut_all() {
    cut_all_ = true;
    wakeup_.notify();
  }
  void redirect(std::uint16_t target) { target_ = target; }  // affects new connections
  void refuse() { refusing_ = true; }                        // closes new connections immediately

 private:
  struct Tunnel {
    Fd ends[2];
    std::vector<std::byte> pending[2];  // read from end i, not yet forwarded
    bool dead = false;
  };

  std::size_t bytes_until_cut() {
    return faults_.cut_every == 0 ? SIZE_MAX : 1 + random_() % (2 * faults_.cut_every);
  }
  void run() {
    while (!stopping_) {
      std::vector<pollfd> waits{{wakeup_.fd(), POLLIN, 0}, {listener_.get(), POLLIN, 0}};
      for (const auto& tunnel : tunnels_) {
        for (int end = 0; end < 2; ++end) {
          short events = tunnel->pending[end].empty() ? POLLIN : 0;
          if (!tunnel->pending[1 - end].empty()) events |= POLLOUT;
          waits.push_back({tunnel->ends[end].get(), events, 0});
        }
      }
      ::poll(waits.data(), waits.size(), -1);
      wakeup_.clear();
      if (cut_all_.exchange(false)) {
        for (auto& tunnel : tunnels_) kill(*tunnel);
      }
      const std::size_t present = tunnels_.size();
      if (waits[1].revents != 0) admit();
      for (std::size_t i = 0; i < present; ++i) {
        for (int end = 0; end < 2 && !tunnels_[i]->dead; ++end) {
          const short events = waits[2 + 2 * i + static_cast<std::size_t>(end)].revents;
          if ((events & (POLLIN | POLLHUP | POLLERR)) != 0) read_from(*tunnels_[i], end);
          if ((events & POLLOUT) != 0 && !tunnels_[i]->dead) forward(*tunnels_[i], 1 - end);
        }
      }
      std::erase_if(tunnels_, [](const auto& tunnel) { return tunnel->dead; });
    }
  }
  void admit() {
    auto tunnel = std::make_unique<Tunnel>();
    tunnel->ends[0] =
        Fd(::accept4(listener_.get(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
    if (!tunnel->ends[0].valid() || refusing_) return;
    const Address to = resolve("127.0.0.1", target_, true).value().at(0);
    auto onward = start_connect(to);
    if (!onward) return;
    tunnel->ends[1] = std::move(onward.value());
    tunnels_.push_back(std::move(tunnel));
  }
  void read_from(Tunnel& tunnel, int end) {
    if (!tunnel.pending[end].empty()) return;
    auto& bytes = tunnel.pending[end];
    bytes.resize(1 + random_() % (64u << 10));
    const ssize_t got = ::recv(tunnel.ends[end].get(), bytes.data(), bytes.size(), MSG_DONTWAIT);
    if (got < 0 && (errno == EAGAIN || errno == ENOTCONN)) {
      bytes.clear();
      return;
    }
    if (got <= 0) {
      tunnel.dead = true;
      return;
    }
    bytes.resize(static_cast<std::size_t>(got));
    if (faults_.corrupt_every != 0 && got > 1'000 &&
        random_() % static_cast<unsigned>(faults_.corrupt_every) == 0) {
      bytes[random_() % bytes.size()] ^= std::byte{0x10};
      ++corruptions_;
    }
    if (faults_.cut_every == 0) return;
    if (next_cut_ > bytes.size()) {
      next_cut_ -= bytes.size();
      return;
    }
    bytes.resize(next_cut_);  // the last bytes may or may not arrive
    if (random_() % 2 == 0) forward(tunnel, end);
    next_cut_ = bytes_until_cut();
    const bool all =
        faults_.cut_all_every != 0 && random_() % static_cast<unsigned>(faults_.cut_all_every) == 0;
    for (auto& one : tunnels_) {
      if (all || one.get() == &tunnel) kill(*one);
    }
    ++cuts_;
  }
  void forward(Tunnel& tunnel, int from) {
    auto& bytes = tunnel.pending[from];
    const ssize_t sent = ::send(tunnel.ends[1 - from].get(), bytes.data(), bytes.size(),
                                MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent > 0) {
      bytes.erase(bytes.begin(), bytes.begin() + sent);
    } else if (sent < 0 && errno != EAGAIN && errno != ENOTCONN) {
      tunnel.dead = true;
    }
  }
  // Closes both ends, each at random with a reset or a FIN.
  void kill(Tunnel& tunnel) {
    for (Fd& end : tunnel.ends) {
      if (random_() % 2 == 0) {
        const linger no_linger{1, 0};
        ::setsockopt(end.get(), SOL_SOCKET, SO_LINGER, &no_linger, sizeof no_linger);
      }
    }
    tunnel.dead = true;
  }

  std::atomic<std::uint16_t> target_;
  Faults faults_;
  std::mt19937_64 random_;
  Fd listener_;
  Wakeup wakeup_;
  std::size_t next_cut_ = 0;
  std::vector<std::unique_ptr<Tunnel>> tunnels_;
  std::atomic<int> cuts_ = 0;
  std::atomic<int> corruptions_ = 0;
  std::atomic<bool> stopping_ = false;
  std::atomic<bool> cut_all_ = false;
  std::atomic<bool> refusing_ = false;
  std::thread thread_;
};

}  // namespace atoll_core::testing
