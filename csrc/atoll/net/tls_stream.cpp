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

constexpr std::size_t kRecordBytes = 16u << 10;  // the maximum plaintext of a TLS record

// SSL_get_error needs an empty error queue. Peeking is much cheaper than clearing it for each
// record.
void clear_errors() {
  if (ERR_peek_error() != 0) ERR_clear_error();
}

}  // namespace

// A BIO that gives OpenSSL access to the stream's two buffers.
struct TlsBuffers {
  static int write(BIO* bio, const char* bytes, int count) {
    auto& stream = *static_cast<TlsStream*>(BIO_get_data(bio));
    const auto* from = reinterpret_cast<const std::byte*>(bytes);
    stream.output_.insert(stream.output_.end(), from, from + count);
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
  SSL* ssl = SSL_new(tls.get());
  BIO* bio = ssl == nullptr ? nullptr : BIO_new(TlsBuffers::method());
  if (bio == nullptr) {
    SSL_free(ssl);
    return Error{Code::io, ENOMEM, "TLS: OpenSSL has no memory for a connection"};
  }
  std::unique_ptr<TlsStream> stream(new TlsStream(ssl, std::move(socket), records_per_key));
  BIO_set_data(bio, stream.get());
  BIO_set_init(bio, 1);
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
  return from_tls && !error_message_.empty() ? error_message_ : strerror(error);
}

// Reads from the socket once OpenSSL has consumed the buffer. It reads little more than `wanted`,
// because the poller reports only bytes that stay in the socket.
IoResult TlsStream::refill(std::size_t wanted) {
  input_.resize(kInputBytes);
  const std::size_t max_bytes = std::min(wanted + kRecordBytes, kInputBytes);
  while (true) {
    const ssize_t got = ::recv(socket_.get(), input_.data(), max_bytes, MSG_DONTWAIT);
    if (got >= 0) {
      taken_ = 0;
      filled_ = static_cast<std::size_t>(got);
      return {filled_, 0};
    }
    if (errno != EINTR) {
      return {0, errno};
    }
  }
}

IoResult TlsStream::handshake() {
  while (true) {
    ERR_clear_error();
    const int done = SSL_do_handshake(ssl_);
    const int error = done == 1 ? 0 : translate_error(done);
    const IoResult sent = flush();  // after a failure, this sends the alert
    if (error != EAGAIN) {
      return {0, done == 1 || error != 0 ? error : ECONNRESET};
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

bool TlsStream::has_buffered_input() const {
  return taken_ < filled_ || SSL_pending(ssl_) > 0;
}

IoResult TlsStream::read_parts(std::span<const iovec> parts, bool from_socket) {
  std::size_t total = 0;
  std::size_t wanted = 0;
  for (const iovec& part : parts) {
    wanted += part.iov_len;
  }
  for (const iovec& part : parts) {
    std::size_t filled = 0;
    while (filled < part.iov_len) {
      clear_errors();
      std::size_t got = 0;
      const int done = SSL_read_ex(ssl_, static_cast<std::byte*>(part.iov_base) + filled,
                                   part.iov_len - filled, &got);
      if (done == 1) {
        filled += got;
        total += got;
        continue;
      }
      IoResult end{0, translate_error(done)};
      if (end.error == EAGAIN && from_socket) {
        end = refill(wanted - total);
        if (end.bytes > 0) {
          continue;
        }
      }

      // Report the data first. The next call hits the same condition again.
      return total > 0 ? IoResult{total, 0} : end;
    }
  }
  return {total, 0};
}

int TlsStream::encrypt(const void* bytes, std::size_t count) {
  clear_errors();
  // The KeyUpdate goes out ahead of this record. The peer counts and renews its own direction.
  if (++records_ > records_per_key_) {
    if (SSL_key_update(ssl_, SSL_KEY_UPDATE_NOT_REQUESTED) != 1) {
      error_message_ = "TLS: the sending key cannot be renewed";
      return EPROTO;
    }
    records_ = 1;
  }
  std::size_t taken = 0;
  const int done = SSL_write_ex(ssl_, bytes, count, &taken);
  if (done != 1) {
    const int error = translate_error(done);
    return error == 0 ? EPIPE : error;
  }
  check(taken == count, "TlsStream: OpenSSL took part of a record");
  return 0;
}

// Encrypts full records straight from the parts, and gathers smaller parts first.
IoResult TlsStream::write(std::span<const iovec> parts) {
  std::size_t total = 0;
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
    while (index < parts.size() && output_.size() < kOutputBytes) {
      const auto* from = static_cast<const std::byte*>(parts[index].iov_base) + at;
      const std::size_t left = parts[index].iov_len - at;
      int error = 0;
      if (record_.empty() && left >= kRecordBytes) {
        error = encrypt(from, kRecordBytes);
        at += kRecordBytes;
        total += kRecordBytes;
      } else {
        const std::size_t take = std::min(left, kRecordBytes - record_.size());
        record_.insert(record_.end(), from, from + take);
        at += take;
        total += take;
      }
      if (at == parts[index].iov_len) {
        ++index;
        at = 0;
      }
      if (!record_.empty() && (record_.size() == kRecordBytes || index == parts.size())) {
        error = encrypt(record_.data(), record_.size());
        record_.clear();
      }
      if (error != 0) {
        return total > 0 ? IoResult{total, 0} : IoResult{0, error};
      }
    }

    // The output is full. Gathered bytes are encrypted now, because no more may follow.
    if (const int error = record_.empty() ? 0 : encrypt(record_.data(), record_.size());
        error != 0) {
      return {0, error};
    }
    record_.clear();
  }
}

IoResult TlsStream::flush() {
  while (sent_ < output_.size()) {
    const ssize_t sent = ::send(socket_.get(), output_.data() + sent_, output_.size() - sent_,
                                MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent >= 0) {
      sent_ += static_cast<std::size_t>(sent);
    } else if (errno != EINTR) {
      return {0, errno == ENOBUFS ? EAGAIN : errno};
    }
  }
  output_.clear();
  sent_ = 0;
  return {};
}

void TlsStream::finish_writing() {
  if (!finished_) {
    finished_ = true;
    ERR_clear_error();
    SSL_shutdown(ssl_);
    ERR_clear_error();
    (void)flush();  // best effort: the framing detects truncation anyway
    ::shutdown(socket_.get(), SHUT_WR);
  }
}

}  // namespace atoll_core
