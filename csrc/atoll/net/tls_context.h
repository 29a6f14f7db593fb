// This peer's TLS identity and trusted authorities. Every handshake reads them.
//
// Connections use mutual TLS 1.3. A certificate is valid if it chains up to a trusted authority, is
// within its validity period, and has either no extended key usage or both serverAuth and
// clientAuth. Allowed names depend on the peer, so the link handshake checks them
// (Stream::certificate_name()).
//
// Any thread may call any method.
#pragma once

#include <memory>
#include <mutex>
#include <string>

#include "atoll/base/result.h"
#include "atoll/net/fd.h"
#include "atoll/net/stream.h"

struct ssl_ctx_st;  // OpenSSL's SSL_CTX
struct ssl_st;      // OpenSSL's SSL

namespace atoll_core {

// PEM text. Set all three fields, or none to disable TLS.
struct TlsOptions {
  std::string certificate;  // this peer's certificate, followed by any intermediates
  std::string key;          // its private key, not encrypted
  std::string authorities;  // one or more trusted CA certificates

  [[nodiscard]] bool wanted() const {
    return !certificate.empty() || !key.empty() || !authorities.empty();
  }
};

class TlsContext {
 public:
  // Fails with `invalid` and a message that names the faulty certificate, key or authority.
  static Result<std::unique_ptr<TlsContext>> create(const TlsOptions& options);
  ~TlsContext();
  TlsContext(const TlsContext&) = delete;
  TlsContext& operator=(const TlsContext&) = delete;

  // Gives later connections another identity. Fails as create() does, and then changes nothing.
  Status replace(const TlsOptions& options);

  // Returns a connection's state, which the caller frees, or null if OpenSSL has no memory.
  [[nodiscard]] ssl_st* new_connection() const;

 private:
  explicit TlsContext(ssl_ctx_st* context) : context_(context) {}
  mutable std::mutex mutex_;  // guards context_
  ssl_ctx_st* context_;
};

enum class Side : std::uint8_t { dialling, accepting };

// Quotes and sanitizes a certificate name for use in messages.
[[nodiscard]] std::string quote_certificate_name(const std::string& certificate_name);

// Wraps the socket in a TLS stream, or a plain one if `tls` is null. Keeps no reference to `tls`.
Result<std::unique_ptr<Stream>> make_stream(const TlsContext* tls, Fd socket, Side side);

}  // namespace atoll_core
