// Tests certificate name checks, which stop one island of a job from posing as another.
#include <gtest/gtest.h>
#include <openssl/ssl.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "certificates.h"
#include "island.h"
#include "proxy.h"
#include "raw_peer.h"

namespace atoll_core::testing {
namespace certificate_names_test {

const std::string kPalm = "atoll://job/island/palm";
const std::string kReef = "atoll://job/island/reef";
constexpr Ticket kTicket{1, 2, 3};

// A TLS client that shows the given certificate and can claim any peer id.
class RawTlsPeer {
 public:
  RawTlsPeer(std::uint16_t port, const Identity& own)
      : context_(SSL_CTX_new(TLS_client_method()), SSL_CTX_free), ssl_(nullptr, SSL_free) {
    SSL_CTX_use_certificate(context_.get(), own.x509());
    SSL_CTX_use_PrivateKey(context_.get(), own.private_key());
    ssl_.reset(SSL_new(context_.get()));
    socket_ = connected_socket(port);
    SSL_set_fd(ssl_.get(), socket_.get());
    EXPECT_EQ(SSL_connect(ssl_.get()), 1);
  }
  void send_hello(const Hello& hello) {
    const GreetingBytes bytes = encode_greeting(FrameType::hello, hello);
    EXPECT_EQ(SSL_write(ssl_.get(), bytes.data(), static_cast<int>(bytes.size())),
              static_cast<int>(bytes.size()));
  }
  // Blocks until the HELLO_ACK arrives or the connection closes.
  bool is_acknowledged() {
    GreetingBytes bytes{};
    return SSL_read(ssl_.get(), bytes.data(), static_cast<int>(bytes.size())) ==
               static_cast<int>(bytes.size()) &&
           parse_greeting(FrameType::hello_ack, bytes).ok();
  }

 private:
  std::unique_ptr<SSL_CTX, void (*)(SSL_CTX*)> context_;
  std::unique_ptr<SSL, void (*)(SSL*)> ssl_;
  Fd socket_;
};

class CertificateNames : public ::testing::Test {
 protected:
  EngineOptions options_with(unsigned number, const Identity& own) const {
    EngineOptions options = options_of(number);
    options.tls = tls_of(own, job);
    options.dial_timeout = 500 * kMillisecond;
    options.repair_grace = 30 * kSecond;  // longer than any test
    options.connections = 2;
    options.shared_memory = false;  // shared memory would bypass TLS
    return options;
  }

  Identity job = authority("job");
  Identity palm{"palm", {.issuer = &job, .uri = "URI:atoll://job/island/palm"}};
  Identity reef{"reef", {.issuer = &job, .uri = "URI:atoll://job/island/reef"}};
  Identity both{"both",
                {.issuer = &job, .uri = "URI:atoll://job/island/palm,URI:atoll://job/island/reef"}};
  Identity nameless{"atoll://job/island/palm", {.issuer = &job}};
};

TEST_F(CertificateNames, MatchingNamesAreAccepted) {
  Island a(options_with(1, palm));
  Island b(options_with(2, reef));
  a.engine->expect(b.id, {}, {"atoll://job/island/cove", kReef});  // any one may match
  b.dial_until_up(a, [&] { b.engine->dial(a.id, {{"127.0.0.1", a.engine->port()}}, {kPalm}); });
  EXPECT_EQ(a.engine->stats().rejected.name + b.engine->stats().rejected.name, 0u);
}

TEST_F(CertificateNames, TheAcceptorRefusesAWrongName) {
  for (const Identity* wrong : {&reef, &both, &nameless}) {
    Island listener(options_with(1, palm));
    Island impostor(options_with(2, *wrong));  // it knows the secret and uses an expected id
    listener.engine->expect(impostor.id, {}, {kPalm});
    impostor.dial(listener);
    EXPECT_EQ(impostor.await_down(listener.id).reason, LinkEnd::unreachable);
    const Refused refused = listener.await<Refused>();
    EXPECT_TRUE(mentions(refused.message, "speaks for peer " + impostor.id.shorthand()));
    EXPECT_TRUE(mentions(refused.message, wrong == &reef ? "'" + kReef + "'" : "nobody"));
    EXPECT_GE(listener.engine->stats().rejected.name, 1u);
    EXPECT_EQ(listener.engine->stats().rejected.bad_hello, 0u);
    EXPECT_FALSE(listener.engine->stats().links.at(0).up);
  }
}

TEST_F(CertificateNames, TheDialerRefusesAWrongName) {
  Island impostor(options_with(1, reef));
  Island dialler(options_with(2, palm));
  impostor.engine->expect(dialler.id);
  dialler.engine->dial(impostor.id, {{"127.0.0.1", impostor.engine->port()}}, {kPalm});
  const LinkDown down = dialler.await_down(impostor.id);
  EXPECT_EQ(down.reason, LinkEnd::unreachable);
  EXPECT_TRUE(mentions(down.message, "shows the certificate of '" + kReef + "'"));
  EXPECT_TRUE(mentions(dialler.await<Refused>().message, kReef));
  EXPECT_GE(dialler.engine->stats().rejected.name, 1u);
  // The impostor received no HELLO, and thus not the job's secret.
  EXPECT_FALSE(impostor.engine->stats().links.at(0).up);
}

TEST_F(CertificateNames, AreComparedWhenThePeerBecomesKnownLater) {
  Island listener(options_with(1, palm));
  RawTlsPeer right(listener.engine->port(), reef);
  RawTlsPeer wrong(listener.engine->port(), palm);
  right.send_hello(hello_to(listener, 2));
  wrong.send_hello(hello_to(listener, 2));  // its new nonce must not supersede the right HELLO
  // Once a third handshake has completed, the listener has read both HELLOs.
  listener.engine->expect(id_of(3));
  RawTlsPeer third(listener.engine->port(), palm);
  third.send_hello(hello_to(listener, 3));
  EXPECT_TRUE(third.is_acknowledged());
  listener.engine->expect(id_of(2), {}, {kReef});
  EXPECT_TRUE(right.is_acknowledged());
  EXPECT_FALSE(wrong.is_acknowledged());
  listener.await_up(id_of(2));
  EXPECT_EQ(listener.engine->stats().rejected.name, 1u);
  EXPECT_EQ(listener.engine->stats().rejected.bad_hello, 0u);
}

TEST_F(CertificateNames, TheAcceptorChecksThemOnRepair) {
  Island listener(options_with(1, palm));
  listener.engine->expect(id_of(2), {}, {kReef});
  Hello hello = hello_to(listener, 2);
  RawTlsPeer right(listener.engine->port(), reef);
  right.send_hello(hello);
  EXPECT_TRUE(right.is_acknowledged());
  listener.await_up(id_of(2));
  hello.flags = kHelloRepair;  // even knowing the nonce does not help
  hello.attempt = 7;
  RawTlsPeer wrong(listener.engine->port(), palm);
  wrong.send_hello(hello);
  EXPECT_FALSE(wrong.is_acknowledged());
  EXPECT_EQ(listener.engine->stats().rejected.name, 1u);
  EXPECT_EQ(listener.engine->stats().links.at(0).connections, 1u);
}

TEST_F(CertificateNames, TheDialerChecksThemOnRepair) {
  Island a(options_with(1, palm));
  Island impostor(options_with(1, reef));
  Proxy proxy(a.engine->port(), {});
  Island b(options_with(2, reef));
  a.engine->expect(b.id, {}, {kReef});
  b.dial_until_up(a, [&] { b.engine->dial(a.id, {{"127.0.0.1", proxy.port()}}, {kPalm}); });
  proxy.redirect(impostor.engine->port());
  proxy.cut_all();
  EXPECT_TRUE(mentions(b.await<Refused>().message, "shows the certificate of '" + kReef + "'"));
  EXPECT_TRUE(b.engine->stats().links.at(0).up);  // still waiting for the real peer
  proxy.redirect(a.engine->port());
  install_pair(a, b);
  expect_barrier(a, b);
  EXPECT_GE(b.engine->stats().links.at(0).repairs, 1u);
}

// `asker` and `other` are linked to a relay. Each test treats one of them as an impostor.
class RelayedNames : public CertificateNames {
 protected:
  void SetUp() override {
    asker.connect_to(relay);
    other.connect_to(relay);
    relay.engine->carry(asker.id, other.id, kTicket);
  }
  void ask(const Names& names) {
    asker.engine->dial(other.id, {{"127.0.0.1", relay.engine->port()}}, relay.id, kTicket, names);
  }

  Island relay{options_with(3, reef)};
  Island asker{options_with(1, palm)};
  Island other{options_with(2, reef)};
};

TEST_F(RelayedNames, PreventImpersonatingTheTarget) {
  other.engine->expect(asker.id);
  ask({"atoll://job/island/cove"});
  const LinkDown down = asker.await_down(other.id);
  EXPECT_TRUE(mentions(down.message, "shows the certificate of '" + kReef + "'"));
  EXPECT_GE(asker.engine->stats().rejected.name, 1u);
}

TEST_F(RelayedNames, PreventImpersonatingTheCaller) {
  other.engine->expect(asker.id, {}, {"atoll://job/island/cove"});
  ask({kReef});
  EXPECT_EQ(asker.await_down(other.id).reason, LinkEnd::unreachable);
  const Refused refused = other.await<Refused>();
  EXPECT_TRUE(mentions(refused.message, "'" + kPalm + "'"));
  EXPECT_GE(other.engine->stats().rejected.name, 1u);
}

}  // namespace certificate_names_test
}  // namespace atoll_core::testing
