// Generates certificate authorities and certificates for tests and benchmarks.
#pragma once

#include <openssl/evp.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>

#include <memory>
#include <string>

#include "atoll/base/result.h"
#include "atoll/net/tls_context.h"

namespace atoll_core::testing {

// A key pair and its certificate.
class Identity {
 public:
  struct Options {
    const Identity* issuer = nullptr;  // null for a self-signed certificate
    bool authority = false;
    long from_s = -3'600;  // validity, relative to now
    long until_s = 3'600;
    const char* usage = nullptr;  // extended key usage
    const char* uri = nullptr;    // subject alternative names, in OpenSSL's config syntax
  };

  Identity(const std::string& name, const Options& options)
      : key_(EVP_EC_gen("P-256"), EVP_PKEY_free), certificate_(X509_new(), X509_free) {
    static long serial = 0;
    X509* cert = certificate_.get();
    X509_set_version(cert, 2);
    ASN1_INTEGER_set(X509_get_serialNumber(cert), ++serial);
    X509_gmtime_adj(X509_getm_notBefore(cert), options.from_s);
    X509_gmtime_adj(X509_getm_notAfter(cert), options.until_s);
    X509_set_pubkey(cert, key_.get());
    X509_NAME_add_entry_by_txt(X509_get_subject_name(cert), "CN", MBSTRING_ASC,
                               reinterpret_cast<const unsigned char*>(name.c_str()), -1, -1, 0);
    const Identity& issuer = options.issuer == nullptr ? *this : *options.issuer;
    X509_set_issuer_name(cert, X509_get_subject_name(issuer.certificate_.get()));
    add_extension(NID_basic_constraints,
                  options.authority ? "critical,CA:TRUE" : "critical,CA:FALSE");
    if (options.usage != nullptr) {
      add_extension(NID_ext_key_usage, options.usage);
    }
    if (options.uri != nullptr) {
      add_extension(NID_subject_alt_name, options.uri);
    }
    check(X509_sign(cert, issuer.key_.get(), EVP_sha256()) > 0, "a certificate cannot be signed");
  }

  [[nodiscard]] X509* x509() const { return certificate_.get(); }
  [[nodiscard]] EVP_PKEY* private_key() const { return key_.get(); }
  [[nodiscard]] std::string certificate() const {
    return to_pem([&](BIO* bio) { return PEM_write_bio_X509(bio, certificate_.get()); });
  }
  [[nodiscard]] std::string key() const {
    return to_pem([&](BIO* bio) {
      return PEM_write_bio_PrivateKey(bio, key_.get(), nullptr, nullptr, 0, nullptr, nullptr);
    });
  }
  [[nodiscard]] std::string encrypted_key() const {
    return to_pem([&](BIO* bio) {
      return PEM_write_bio_PrivateKey(bio, key_.get(), EVP_aes_128_cbc(), nullptr, 0, nullptr,
                                      const_cast<char*>("password"));
    });
  }

 private:
  void add_extension(int kind, const char* value) {
    X509_EXTENSION* extension = X509V3_EXT_conf_nid(nullptr, nullptr, kind, value);
    check(X509_add_ext(certificate_.get(), extension, -1) == 1, "a certificate takes no extension");
    X509_EXTENSION_free(extension);
  }
  template <typename Write>
  static std::string to_pem(Write write) {
    BIO* bio = BIO_new(BIO_s_mem());
    check(write(bio) == 1, "a certificate cannot be written");
    char* at = nullptr;
    const long size = BIO_get_mem_data(bio, &at);
    std::string pem(at, static_cast<std::size_t>(size));
    BIO_free(bio);
    return pem;
  }
  std::unique_ptr<EVP_PKEY, void (*)(EVP_PKEY*)> key_;
  std::unique_ptr<X509, void (*)(X509*)> certificate_;
};

inline Identity authority(const std::string& name) {
  return Identity(name, {.authority = true});
}

inline TlsOptions tls_of(const Identity& own, const Identity& trusted) {
  return {own.certificate(), own.key(), trusted.certificate()};
}

}  // namespace atoll_core::testing
