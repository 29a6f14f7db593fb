// A Stream that runs TLS over a TCP socket. Not thread-safe.
//
// OpenSSL never touches the socket. It works on two bounded buffers that this class fills and
// drains, which makes EAGAIN unambiguous and saves system calls. After the handshake, TlsRecords
// takes OpenSSL's place.
#pragma once

#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "atoll/base/limits.h"
#include "atoll/base/result.h"
#include "atoll/net/fd.h"
#include "atoll/net/stream.h"
#include "atoll/net/tls_context.h"
#include "atoll/net/tls_records.h"

struct bio_st;         // OpenSSL's BIO
struct bio_method_st;  // BIO_METHOD
struct ssl_st;         // SSL

namespace atoll_core {

class TlsStream final : public Stream {
 public:
  // The most ciphertext read per system call, and the buffered ciphertext at which write() stops.
  static constexpr std::size_t kInputBytes = 128u << 10;
  static constexpr std::size_t kOutputBytes = 256u << 10;

  static Result<std::unique_ptr<Stream>> create(
      const TlsContext& tls, Fd socket, Side side,
      std::uint64_t records_per_key = limits::kTlsRecordsPerKey);
  ~TlsStream() override;
  TlsStream(const TlsStream&) = delete;
  TlsStream& operator=(const TlsStream&) = delete;

  [[nodiscard]] int fd() const override { return socket_.get(); }
  IoResult handshake() override;
  IoResult read(std::span<const iovec> parts) override { return read_parts(parts, true); }
  IoResult write(std::span<const iovec> parts) override;
  [[nodiscard]] bool has_buffered_input() const override;
  IoResult read_buffered(std::span<const iovec> parts) override { return read_parts(parts, false); }
  [[nodiscard]] bool has_buffered_output() const override { return sent_ < queued_; }
  IoResult flush() override;
  void finish_writing() override;
  Fd release() override { return std::move(socket_); }
  [[nodiscard]] std::string certificate_name() const override;
  [[nodiscard]] std::string explain(int error) const override;

  // The context's key log callback, through which OpenSSL hands over the traffic secrets.
  static void take_secret(const ssl_st* ssl, const char* line);

 private:
  friend struct TlsBuffers;  // the BIO's callbacks
  TlsStream(ssl_st* ssl, Fd socket, std::uint64_t records_per_key);
  IoResult read_parts(std::span<const iovec> parts, bool from_socket);
  IoResult refill(std::size_t wanted);
  [[nodiscard]] bool has_record() const;
  std::size_t decrypt(std::span<std::byte> into);
  void handle(TlsRecords::Type type, std::span<const std::byte> message);
  std::byte* queue(std::size_t count);
  bool seal(TlsRecords::Type type, std::span<const std::byte> content);
  int encrypt(const std::byte* bytes, std::size_t count);
  int fail(const char* reason);
  int translate_error(int outcome);

  ssl_st* ssl_;
  Fd socket_;
  std::uint64_t records_per_key_;
  TlsRecords sending_;
  TlsRecords receiving_;
  bool established_ = false;
  bool began_expired_ = false;  // this side's certificate had expired before the handshake
  bool owes_update_ = false;      // the peer has asked for a new sending key
  unsigned idle_records_ = 0;     // received in a row without data
  std::optional<int> end_;        // EPROTO, or 0 after the peer's orderly close
  std::vector<std::byte> input_;  // [taken_, filled_) is unread
  std::size_t taken_ = 0;
  std::size_t filled_ = 0;
  std::vector<std::byte> plain_;   // a record that did not fit the reader's buffer
  std::span<std::byte> unread_;    // its rest
  std::vector<std::byte> output_;  // [sent_, queued_) is unsent
  std::size_t sent_ = 0;
  std::size_t queued_ = 0;
  std::vector<std::byte> record_;  // coalesces small parts into one record
  bool finished_ = false;
  std::string error_message_;
};

}  // namespace atoll_core
