#include "atoll/net/tls_stream.h"

#include <openssl/bio.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <openssl/x509v3.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

namespace atoll_core {

namespace {

constexpr std::size_t kRecordBytes = TlsRecords::kMaxContent;
// Endless records without data would keep read() from returning. OpenSSL has the same limit.
constexpr unsigned kMaxIdleRecords = 32;

constexpr std::uint8_t kKeyUpdate[] = {SSL3_MT_KEY_UPDATE, 0, 0, 1, SSL_KEY_UPDATE_NOT_REQUESTED};
constexpr std::uint8_t kKeyUpdateBoth[] = {SSL3_MT_KEY_UPDATE, 0, 0, 1, SSL_KEY_UPDATE_REQUESTED};
constexpr std::uint8_t kCloseNotify[] = {SSL3_AL_WARNING, SSL_AD_CLOSE_NOTIFY};

std::span<const std::byte> tls_message(std::span<const std::uint8_t> numbers) {
  return std::as_bytes(numbers);
}

}  // namespace

// A BIO that gives OpenSSL access to the stream's two buffers.
struct TlsBuffers {
  static int write(BIO* bio, const char* bytes, int count) {
    auto& stream = *static_cast<TlsStream*>(BIO_get_data(bio));
    const auto size = static_cast<std::size_t>(count);
    std::memcpy(stream.queue(size), bytes, size);
    return count;
  }
  static int read(BIO* bio, char* bytes, int count) {
    auto& stream = *static_cast<TlsStream*>(BIO_get_data(bio));
    BIO_clear_retry_flags(bio);
    const std::size_t take =
        std::min(stream.filled_ - stream.taken_, static_cast<std::size_t>(count));
    if (take == 0) {
      BIO_set_retry_read(bio);
      return -1;
    }
    std::memcpy(bytes, stream.input_.data() + stream.taken_, take);
    stream.taken_ += take;
    return static_cast<int>(take);
  }
  static long control(BIO*, int command, long, void*) { return command == BIO_CTRL_FLUSH ? 1 : 0; }

  static BIO_METHOD* method() {
    static BIO_METHOD* const instance = [] {
      BIO_METHOD* methods =
          BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "atoll buffers");
      check(methods != nullptr, "TlsStream: OpenSSL has no memory");
      BIO_meth_set_write(methods, write);
      BIO_meth_set_read(methods, read);
      BIO_meth_set_ctrl(methods, control);
      return methods;
    }();
    return instance;
  }
};

TlsStream::TlsStream(ssl_st* ssl, Fd socket, std::uint64_t records_per_key)
    : ssl_(ssl), socket_(std::move(socket)), records_per_key_(records_per_key) {}

TlsStream::~TlsStream() {
  SSL_free(ssl_);
}

Result<std::unique_ptr<Stream>> TlsStream::create(const TlsContext& tls, Fd socket, Side side,
                                                  std::uint64_t records_per_key) {
  ERR_clear_error();
  SSL* ssl = tls.new_connection();
  BIO* bio = ssl == nullptr ? nullptr : BIO_new(TlsBuffers::method());
  if (bio == nullptr) {
    SSL_free(ssl);
    return Error{Code::io, ENOMEM, "TLS: OpenSSL has no memory for a connection"};
  }
  std::unique_ptr<TlsStream> stream(new TlsStream(ssl, std::move(socket), records_per_key));
  BIO_set_data(bio, stream.get());
  BIO_set_init(bio, 1);
  stream->began_expired_ = X509_cmp_current_time(X509_get0_notAfter(SSL_get_certificate(ssl))) < 0;
  SSL_set_app_data(ssl, stream.get());
  SSL_set_bio(ssl, bio, bio);  // `ssl` takes ownership
  side == Side::dialling ? SSL_set_connect_state(ssl) : SSL_set_accept_state(ssl);
  return std::unique_ptr<Stream>(std::move(stream));
}

// Translates an OpenSSL failure into EAGAIN, 0 for an orderly close, or EPROTO.
int TlsStream::translate_error(int outcome) {
  switch (SSL_get_error(ssl_, outcome)) {
    case SSL_ERROR_WANT_READ:
      return EAGAIN;
    case SSL_ERROR_ZERO_RETURN:
      return 0;
    default:
      break;
  }
  const char* reason = ERR_reason_error_string(ERR_peek_last_error());
  const long verify_result = SSL_get_verify_result(ssl_);
  error_message_ = std::string("TLS: ") + (reason == nullptr ? "the other side broke it" : reason);
  if (verify_result != X509_V_OK) {
    error_message_ += std::string(": ") + X509_verify_cert_error_string(verify_result);
  }
  ERR_clear_error();
  return EPROTO;
}

std::string TlsStream::explain(int error) const {
  const bool from_tls = error == EPROTO || error == ECONNRESET;
  std::string text = from_tls && !error_message_.empty() ? error_message_ : strerror(error);
  // The other side's alert is lost if a reset overtakes it.
  if (began_expired_) {
    text += "; the certificate of this process has expired";
  }
  return text;
}

// Reads from the socket once no whole record is left. It reads little more than `wanted`, because
// the poller reports only bytes that stay in the socket.
IoResult TlsStream::refill(std::size_t wanted) {
  input_.resize(kInputBytes);
  filled_ -= taken_;
  std::memmove(input_.data(), input_.data() + std::exchange(taken_, 0), filled_);
  const std::size_t max_bytes = std::min(wanted + kRecordBytes, kInputBytes - filled_);
  while (true) {
    const ssize_t got = ::recv(socket_.get(), input_.data() + filled_, max_bytes, MSG_DONTWAIT);
    if (got >= 0) {
      filled_ += static_cast<std::size_t>(got);
      return {static_cast<std::size_t>(got), 0};
    }
    if (errno != EINTR) {
      return {0, errno};
    }
  }
}

void TlsStream::take_secret(const ssl_st* ssl, const char* line) {
  auto* stream = static_cast<TlsStream*>(SSL_get_app_data(ssl));
  const std::string_view text(line);
  const bool is_servers = text.starts_with("SERVER_TRAFFIC_SECRET_0 ");
  if (stream != nullptr && (is_servers || text.starts_with("CLIENT_TRAFFIC_SECRET_0 "))) {
    const bool is_own = is_servers == (SSL_is_server(ssl) == 1);
    (is_own ? stream->sending_ : stream->receiving_).set_secret(text.substr(text.rfind(' ') + 1));
  }
}

IoResult TlsStream::handshake() {
  if (established_ || end_) {
    (void)flush();
    return {0, end_.value_or(0)};
  }
  while (true) {
    ERR_clear_error();
    const int done = SSL_do_handshake(ssl_);
    const int error = done == 1 ? 0 : translate_error(done);
    const IoResult sent = flush();  // after a failure, this sends the alert
    if (done == 1) {
      // A ticket would have used the first nonce already.
      check(SSL_get_num_tickets(ssl_) == 0, "TlsStream: the context issues tickets");
      const SSL_CIPHER* suite = SSL_get_current_cipher(ssl_);
      established_ = sending_.start(suite, true) && receiving_.start(suite, false);
      return {0, established_ ? 0 : fail("this OpenSSL does not hand over the traffic keys")};
    }
    if (error != EAGAIN) {
      return {0, error != 0 ? error : ECONNRESET};
    }
    if (sent.error != 0 && sent.error != EAGAIN) {
      return sent;
    }
    const IoResult got = refill(kInputBytes);
    if (got.bytes == 0 && got.error == 0) {
      error_message_ = "TLS: the other side closed the connection during the handshake";
      return {0, ECONNRESET};
    }
    if (got.bytes == 0) {
      return got;
    }
  }
}

std::string TlsStream::certificate_name() const {
  const std::unique_ptr<X509, void (*)(X509*)> certificate(SSL_get_peer_certificate(ssl_),
                                                           X509_free);
  if (certificate == nullptr) {
    return {};
  }
  const std::unique_ptr<GENERAL_NAMES, void (*)(GENERAL_NAMES*)> names(
      static_cast<GENERAL_NAMES*>(
          X509_get_ext_d2i(certificate.get(), NID_subject_alt_name, nullptr, nullptr)),
      GENERAL_NAMES_free);
  std::string certificate_name;
  int uris = 0;
  for (int i = 0; names != nullptr && i < sk_GENERAL_NAME_num(names.get()); ++i) {
    const GENERAL_NAME* name = sk_GENERAL_NAME_value(names.get(), i);
    if (name->type == GEN_URI) {
      const ASN1_STRING* uri = name->d.uniformResourceIdentifier;
      certificate_name.assign(reinterpret_cast<const char*>(ASN1_STRING_get0_data(uri)),
                              static_cast<std::size_t>(ASN1_STRING_length(uri)));
      ++uris;
    }
  }
  ERR_clear_error();
  return uris == 1 ? certificate_name : std::string();
}

int TlsStream::fail(const char* reason) {
  ERR_clear_error();
  error_message_ = std::string("TLS: ") + reason;
  end_ = EPROTO;
  return EPROTO;
}

// Returns whether decrypt() has work: a whole record, or a header that it will refuse.
bool TlsStream::has_record() const {
  const std::size_t bytes = filled_ - taken_;
  return established_ && !end_ && bytes >= TlsRecords::kHeader &&
         bytes >= TlsRecords::size_of(input_.data() + taken_);
}

// A failure counts too: read() holds it back behind data, and the poller will not report it.
bool TlsStream::has_buffered_input() const {
  return !unread_.empty() || has_record() || end_ == EPROTO;
}

// Opens the next record. Returns the bytes put into `into`; a larger record goes to unread_.
std::size_t TlsStream::decrypt(std::span<std::byte> into) {
  const std::byte* record = input_.data() + taken_;
  const std::size_t size = TlsRecords::size_of(record);
  if (size == 0) {
    fail("a record arrived with an invalid header");
    return 0;
  }
  taken_ += size;
  plain_.resize(kRecordBytes);
  const bool fits = size - TlsRecords::kOverhead <= into.size();
  const std::span<std::byte> room = fits ? into : std::span(plain_);
  const auto opened = receiving_.open(record, room.data());
  if (!opened) {
    fail("decryption failed or bad record mac");
    return 0;
  }
  if (opened->type != TlsRecords::Type::data || opened->bytes == 0) {
    handle(opened->type, room.first(opened->bytes));
    return 0;
  }
  idle_records_ = 0;
  if (fits) return opened->bytes;
  unread_ = room.first(opened->bytes);
  return 0;
}

// Acts on a record without data. No peer sends tickets, so KeyUpdate is the only handshake message.
void TlsStream::handle(TlsRecords::Type type, std::span<const std::byte> message) {
  const bool asks = std::ranges::equal(message, tls_message(kKeyUpdateBoth));
  const bool updates = asks || std::ranges::equal(message, tls_message(kKeyUpdate));
  if (++idle_records_ > kMaxIdleRecords) {
    fail("too many records arrived without data");
  } else if (type == TlsRecords::Type::handshake && updates) {
    owes_update_ |= asks;
    if (!receiving_.renew()) fail("the receiving key cannot be renewed");
  } else if (type == TlsRecords::Type::alert && message.size() == 2) {
    const auto alert = std::to_integer<unsigned>(message[1]);
    const char* reason =
        ERR_reason_error_string(ERR_PACK(ERR_LIB_SSL, 0, SSL_AD_REASON_OFFSET + alert));
    end_ = alert == SSL_AD_CLOSE_NOTIFY ? 0 : fail(reason ? reason : "the other side broke it");
  } else if (type != TlsRecords::Type::data) {
    fail("an unexpected message arrived");
  }
}

IoResult TlsStream::read_parts(std::span<const iovec> parts, bool from_socket) {
  if (const IoResult state = established_ ? IoResult{} : handshake(); state.error != 0) {
    return state;
  }
  std::size_t total = 0;
  std::size_t wanted = 0;
  for (const iovec& part : parts) {
    wanted += part.iov_len;
  }
  for (const iovec& part : parts) {
    std::span room(static_cast<std::byte*>(part.iov_base), part.iov_len);
    while (!room.empty()) {
      std::size_t got = std::min(room.size(), unread_.size());
      if (got > 0) {
        std::memcpy(room.data(), unread_.data(), got);
        unread_ = unread_.subspan(got);
      } else if (has_record()) {
        got = decrypt(room);
      } else {
        const IoResult more =
            from_socket && !end_ ? refill(wanted - total) : IoResult{0, end_.value_or(EAGAIN)};
        // Report the data first. The next call hits the same condition again.
        if (more.bytes == 0) return total > 0 ? IoResult{total, 0} : more;
      }
      room = room.subspan(got);
      total += got;
    }
  }
  return {total, 0};
}

// Returns room at the end of the output. The vector never shrinks, since growing it writes zeros.
std::byte* TlsStream::queue(std::size_t count) {
  queued_ += count;
  if (output_.size() < queued_) output_.resize(queued_);
  return output_.data() + queued_ - count;
}

bool TlsStream::seal(TlsRecords::Type type, std::span<const std::byte> content) {
  const std::size_t size = content.size() + TlsRecords::kOverhead;
  const bool ok = sending_.seal(type, content, queue(size));
  if (!ok) queued_ -= size;
  return ok;
}

int TlsStream::encrypt(const std::byte* bytes, std::size_t count) {
  if (end_ == EPROTO) return EPROTO;
  if (finished_) return EPIPE;
  // The KeyUpdate goes out ahead of this record. The peer counts and renews its own direction.
  if (std::exchange(owes_update_, false) || sending_.records_under_key() >= records_per_key_) {
    if (!seal(TlsRecords::Type::handshake, tls_message(kKeyUpdate)) || !sending_.renew()) {
      return fail("the sending key cannot be renewed");
    }
  }
  return seal(TlsRecords::Type::data, {bytes, count}) ? 0 : fail("a record cannot be encrypted");
}

// Encrypts full records straight from the parts, and gathers smaller parts first.
IoResult TlsStream::write(std::span<const iovec> parts) {
  if (const IoResult state = established_ ? IoResult{} : handshake(); state.error != 0) {
    return state;
  }
  std::size_t total = 0;  // in sealed records
  std::size_t index = 0;
  std::size_t at = 0;  // in parts[index]
  while (true) {
    // Accepted bytes may have reached the peer, so they are reported first and the error next time.
    if (IoResult sent = flush(); sent.error != 0) {
      return total > 0 ? IoResult{total, 0} : sent;
    }
    if (index == parts.size()) {
      return {total, 0};
    }
    // Only a sealed record fills the output, so this loop never ends with bytes in record_.
    while (index < parts.size() && queued_ < kOutputBytes) {
      const auto* from = static_cast<const std::byte*>(parts[index].iov_base) + at;
      const std::size_t left = parts[index].iov_len - at;
      int error = 0;
      if (record_.empty() && left >= kRecordBytes) {
        error = encrypt(from, kRecordBytes);
        at += kRecordBytes;
        if (error == 0) total += kRecordBytes;
      } else {
        const std::size_t take = std::min(left, kRecordBytes - record_.size());
        record_.insert(record_.end(), from, from + take);
        at += take;
      }
      if (at == parts[index].iov_len) {
        ++index;
        at = 0;
      }
      if (!record_.empty() && (record_.size() == kRecordBytes || index == parts.size())) {
        error = encrypt(record_.data(), record_.size());
        if (error == 0) total += record_.size();
        record_.clear();
      }
      if (error != 0) {
        return total > 0 ? IoResult{total, 0} : IoResult{0, error};
      }
    }
  }
}

IoResult TlsStream::flush() {
  while (sent_ < queued_) {
    const ssize_t sent =
        ::send(socket_.get(), output_.data() + sent_, queued_ - sent_, MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent >= 0) {
      sent_ += static_cast<std::size_t>(sent);
    } else if (errno != EINTR) {
      return {0, errno == ENOBUFS ? EAGAIN : errno};
    }
  }
  queued_ = 0;
  sent_ = 0;
  return {};
}

void TlsStream::finish_writing() {
  if (!finished_) {
    finished_ = true;
    if (established_ && end_ != EPROTO) seal(TlsRecords::Type::alert, tls_message(kCloseNotify));
    (void)flush();  // best effort: the framing detects truncation anyway
    ::shutdown(socket_.get(), SHUT_WR);
  }
}

}  // namespace atoll_core
