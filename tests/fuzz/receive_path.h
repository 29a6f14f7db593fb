// Feeds arbitrary bytes to a StreamConnection and checks its contract with its owner.
#pragma once

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <vector>

#include "atoll/base/limits.h"
#include "atoll/net/stream_connection.h"
#include "atoll/net/subflow_log.h"
#include "atoll/net/wakeup.h"
#include "atoll/wire/frame.h"

namespace atoll_core::fuzz {

// Returns the input in slices whose lengths derive from the input itself, and then EAGAIN.
class SlicedStream final : public Stream {
 public:
  SlicedStream(std::span<const std::byte> input, int fd) : input_(input), fd_(fd) {}
  [[nodiscard]] int fd() const override { return fd_; }
  IoResult read(std::span<const iovec> parts) override {
    if (input_.empty()) return {0, EAGAIN};
    std::size_t left = 1 + (std::to_integer<std::size_t>(input_[0]) * 37) % 501;
    std::size_t total = 0;
    for (const iovec& part : parts) {
      const std::size_t take = std::min({part.iov_len, left, input_.size()});
      if (take > 0) std::memcpy(part.iov_base, input_.data(), take);
      input_ = input_.subspan(take);
      left -= take;
      total += take;
    }
    return {total, 0};
  }
  IoResult write(std::span<const iovec>) override { return {0, EAGAIN}; }
  void finish_writing() override {}
  Fd release() override { return Fd(); }
  [[nodiscard]] std::string explain(int) const override { return "an error"; }
  [[nodiscard]] bool exhausted() const { return input_.empty(); }

 private:
  std::span<const std::byte> input_;
  int fd_;
};

// An owner that aborts if the connection violates the ConnectionOwner contract.
class CheckingOwner final : public ConnectionOwner {
 public:
  Destination place(const FrameHeader& header) override {
    check(header.length > 0 && header.length <= limits::kMaxPayload, "place(): an absurd length");
    placed_ = header.sequence % 2 == 0;
    if (!placed_) return {};
    target_.assign(header.length, std::byte{0});
    return {target_, header.sequence % 3};
  }
  Status deliver(Connection& connection, const FrameHeader& header,
                 std::span<const std::byte> payload, bool discarded) override {
    check(discarded ? payload.empty() : payload.size() == header.length,
          "deliver(): the payload is not as long as its header says");
    const Status parsed = header.type == FrameType::start
                              ? Status(Unit{})
                              : log.acknowledged(header.sequence);  // must survive any count
    log.arrived(header.length);
    ++delivered;
    if (delivered % 5 == 0) connection.forget(header.sequence % 3);
    return header.epoch % 97 == 96 && !parsed.ok() ? parsed : Status(Unit{});
  }
  void unplace(const FrameHeader&) override { ++displacements; }
  bool take(Connection&, OutFrame&) override { return false; }
  void on_frame_written(Connection&, OutFrame) override {}
  void on_events(Connection&, std::uint32_t) override {}
  void on_bytes_received(std::size_t) override {}
  void on_bytes_sent(std::size_t) override {}
  void set_receiving(bool receiving) override {
    depth += receiving ? 1 : -1;
    check(depth == 0 || depth == 1, "set_receiving() does not come in pairs");
  }
  [[nodiscard]] bool is_closed() const override { return false; }

  SubflowLog log;
  std::size_t delivered = 0;
  int displacements = 0;
  int depth = 0;

 private:
  bool placed_ = false;
  std::vector<std::byte> target_;
};

// Returns the number of frames delivered.
inline std::size_t receive_path(std::span<const std::byte> bytes, bool checksums) {
  static const auto poller = std::move(Poller::create().value());
  static const auto bell = std::move(Wakeup::create().value());
  CheckingOwner owner;
  auto owned = std::make_unique<SlicedStream>(bytes, bell.fd());
  const SlicedStream& stream = *owned;
  StreamConnection connection(std::move(owned), checksums);
  check(connection.start(*poller, owner).ok(), "the connection does not start");
  while (!stream.exhausted()) {
    if (!connection.receive().ok()) break;
  }
  connection.abort();
  check(owner.depth == 0, "a payload was begun and neither ended nor displaced");
  return owner.delivered;
}

}  // namespace atoll_core::fuzz
