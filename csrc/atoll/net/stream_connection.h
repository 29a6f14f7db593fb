// A connection over a byte stream: a socket, with or without TLS. The reactor thread only.
//
// Payloads go from the stream into the memory that place() names and from the sender's buffer into
// the stream, without a copy in between; only what arrives together with a header passes through a
// small buffer.
//
// Where the poller shares its work, large reads and writes are left to work(), which may run on another thread
// while those of other connections do: the system calls, TLS, and nothing of the protocol. What came of a read
// is looked at by the next receive().
#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "atoll/net/connection.h"
#include "atoll/net/poller.h"
#include "atoll/net/stream.h"
#include "atoll/wire/checksum.h"

namespace atoll_core {

class StreamConnection final : public Connection, public Ready {
 public:
  // With `checksums` every frame carries them, and one that is damaged is an error: io, EBADMSG.
  explicit StreamConnection(std::unique_ptr<Stream> stream, bool checksums = false);
  StreamConnection(const StreamConnection&) = delete;
  StreamConnection& operator=(const StreamConnection&) = delete;

  void on_ready(std::uint32_t events) override { owner_->ready(*this, events); }
  bool prepare(std::uint32_t events) override;
  void work() override;
  void conclude() override;

  Status start(Poller& poller, ConnectionOwner& owner) override;
  Status receive() override;
  Status flush() override;
  void forget(OpId op) override;
  void append(OutFrame frame) override;
  [[nodiscard]] bool writing() const override {
    return !batch_.empty() || stream_->holds_output();
  }
  [[nodiscard]] bool blocked() const override { return blocked_; }
  [[nodiscard]] bool unread() const override {
    return read_ahead_.has_value() || stream_->holds_input();
  }
  bool drain() override;
  void finish_writing() override;
  void retire() override;
  [[nodiscard]] bool retired() const override { return retired_; }
  [[nodiscard]] bool replaceable() const override { return true; }
  [[nodiscard]] bool stays_on_host() const override;
  void cut() override;
  [[nodiscard]] TcpFigures figures() const override { return tcp_figures(stream_->fd()); }
  std::vector<OutFrame> reclaim() override;
  [[nodiscard]] PathCounts path() const override;
  void renew() override;

 private:
  [[nodiscard]] bool awaits_much() const;
  [[nodiscard]] bool owes_much() const;
  IoResult read_on(bool from_socket);
  IoResult write_on();
  [[nodiscard]] std::size_t unwritten() const;
  void count_sent(std::size_t bytes);
  Status parse();
  Status begin_frame();
  Status absorb();
  std::span<std::byte> scratch(std::size_t bytes);
  Result<FrameHeader> next_header();
  void refill();
  void advance(std::size_t bytes);
  void want_write(bool want);
  void adapt();

  // Holds a dozen small frames, and little of a large payload is copied through it.
  static constexpr std::size_t kBufferBytes = 16u << 10;
  // A worker decrypts what TLS has read ahead into this room behind the buffer, or the reactor would
  // have to, one connection after the other.
  static constexpr std::size_t kHeldBytes = 32u << 10;

  ConnectionOwner* owner_ = nullptr;
  std::unique_ptr<Stream> stream_;
  bool checksums_;
  Registration registration_;
  bool retired_ = false;
  bool finished_writing_ = false;

  // Receiving. buffer_[begin_, end_) is unparsed; empty while a payload is in progress.
  std::unique_ptr<std::byte[]> buffer_;
  std::size_t begin_ = 0;
  std::size_t end_ = 0;
  bool in_payload_ = false;
  bool discard_ = false;
  FrameHeader header_;
  Sealed sealed_;
  Destination destination_;
  std::size_t filled_ = 0;
  std::size_t direct_ = 0;  // bytes of the current read that go to destination_,
  std::size_t room_ = 0;    // and so much behind it to buffer_
  std::unique_ptr<std::byte[]> scratch_;
  std::size_t scratch_bytes_ = 0;

  // Sending. The first frame of batch_ from head_ on has `written_` bytes out.
  std::vector<OutFrame> batch_;
  std::size_t head_ = 0;
  std::size_t written_ = 0;
  bool blocked_ = false;
  // On a long path frames are taken, and bytes given to the kernel, in small portions, so that little
  // waits behind a connection that is slow. 0: the path is short.
  std::size_t portion_ = 0;
  std::size_t sent_since_ = 0;  // since the portion was last looked at

  // Work that is shared.
  bool shares_ = false;
  bool reads_ = false;  // the task of work()
  bool writes_ = false;
  std::optional<IoResult> read_ahead_;  // not looked at yet
  IoResult wrote_;
  std::size_t written_ahead_ = 0;  // not counted yet
  int write_error_ = 0;            // not told yet
};

}  // namespace atoll_core
