// Tests links over mutual TLS: which certificates are accepted, and that results are unchanged.
#include <gtest/gtest.h>
#include <openssl/ssl.h>
#include <sys/socket.h>

#include <chrono>
#include <random>
#include <thread>
#include <vector>

#include "atoll/net/socket.h"
#include "atoll/net/tls_stream.h"
#include "certificates.h"
#include "island.h"
#include "raw_peer.h"

namespace atoll_core::testing {
namespace tls_test {

class Tls : public ::testing::Test {
 protected:
  EngineOptions options_with(unsigned number, const TlsOptions& tls) const {
    EngineOptions options = options_of(number);
    options.tls = tls;
    options.dial_timeout = 2 * kSecond;
    return options;
  }
  EngineOptions valid_options(unsigned number) const {
    return options_with(number, tls_of(member, job));
  }

  Identity job = authority("job");
  Identity other_job = authority("other job");
  Identity member{"member", {.issuer = &job}};
};

TEST_F(Tls, AllReducesMatchPlainTcpBitForBit) {
  constexpr std::size_t kCount = 3'000'017;
  std::vector<std::vector<float>> sums;
  for (const auto& [secured, threads] : {std::pair{false, 1u}, {true, 1u}, {true, 4u}}) {
    EngineOptions first_options = secured ? valid_options(1) : options_of(1);
    EngineOptions second_options = secured ? valid_options(2) : options_of(2);
    first_options.threads = second_options.threads = threads;
    first_options.connections = second_options.connections = 3;
    Island a(first_options);
    Island b(second_options);
    b.connect_to(a);
    install_pair(a, b);
    std::mt19937 random(3);
    std::vector<float> x(kCount);
    std::vector<float> y(kCount);
    for (std::size_t i = 0; i < kCount; ++i) {
      x[i] = static_cast<float>(random()) / 1e6f;
      y[i] = static_cast<float>(random()) / 1e5f;
    }
    std::vector<float> out_a(kCount);
    std::vector<float> out_b(kCount);
    for (int round = 0; round < 3; ++round) {
      const OpId first = a.all_reduce(x, out_a);
      const OpId second = b.all_reduce(y, out_b);
      EXPECT_EQ(a.code(first), Code::ok);
      EXPECT_EQ(b.code(second), Code::ok);
      EXPECT_TRUE(out_a == out_b);
    }
    sums.push_back(out_a);
    EXPECT_EQ(a.engine->stats().rejected.tls, 0u);
  }
  EXPECT_TRUE(sums[0] == sums[1]);
  EXPECT_TRUE(sums[0] == sums[2]);
}

TEST_F(Tls, BothSidesRenewTheirKeysWhileDataFlows) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  int sockets[2];
  ASSERT_EQ(::socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, sockets), 0);
  const std::unique_ptr<Stream> ends[] = {
      std::move(TlsStream::create(*context, Fd(sockets[0]), Side::dialling, 3).value()),
      std::move(TlsStream::create(*context, Fd(sockets[1]), Side::accepting, 3).value())};
  for (int turn = 0; turn < 4; ++turn) (void)ends[turn % 2]->handshake();

  std::vector<std::byte> data(301 * (16u << 10));  // 301 records need 100 more keys
  std::mt19937 random(1);
  for (std::byte& byte : data) byte = static_cast<std::byte>(random());
  std::size_t written[2] = {};
  std::vector<std::byte> arrived[2];
  // Reads end inside records, so keys change while input is half read and output is held back.
  std::vector<std::byte> room(10'007);
  for (int turn = 0; turn < 2'000; ++turn) {
    const int side = turn % 2;
    written[side] += write_some(*ends[side], std::span(data).subspan(written[side])).bytes;
    const IoResult got = read_some(*ends[side], room);
    ASSERT_TRUE(got.error == 0 || got.error == EAGAIN) << ends[side]->explain(got.error);
    arrived[side].insert(arrived[side].end(), room.data(), room.data() + got.bytes);
  }
  EXPECT_TRUE(arrived[0] == data && arrived[1] == data);
}

// Connects a TlsStream with an end that is all OpenSSL's, as peers of release 0.1 are.
class OpenSslPeer {
 public:
  OpenSslPeer(const TlsContext& context, Side our_side, const char* suite)
      : ssl(context.new_connection()) {
    int sockets[2];
    EXPECT_EQ(::socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, sockets), 0);
    ours = std::move(TlsStream::create(context, Fd(sockets[0]), our_side, 3).value());
    socket = Fd(sockets[1]);
    SSL_set_fd(ssl, socket.get());
    SSL_set_ciphersuites(ssl, suite);
    our_side == Side::dialling ? SSL_set_accept_state(ssl) : SSL_set_connect_state(ssl);
    SSL_set_msg_callback_arg(ssl, &updates_received);
    SSL_set_msg_callback(
        ssl, [](int writes, int, int type, const void* message, std::size_t, SSL*, void* count) {
          *static_cast<int*>(count) += writes == 0 && type == SSL3_RT_HANDSHAKE &&
                                       *static_cast<const char*>(message) == SSL3_MT_KEY_UPDATE;
        });
    for (int turn = 0; turn < 3; ++turn) {
      (void)ours->handshake();
      SSL_do_handshake(ssl);
    }
  }
  ~OpenSslPeer() { SSL_free(ssl); }

  // Returns OpenSSL's next records, which the stream has not seen.
  std::string intercept(const std::string& text) {
    SSL_write(ssl, text.data(), static_cast<int>(text.size()));
    std::string record(4096, '\0');
    record.resize(static_cast<std::size_t>(::recv(ours->fd(), record.data(), record.size(), 0)));
    return record;
  }
  IoResult deliver(const std::string& bytes) {
    EXPECT_GE(::send(socket.get(), bytes.data(), bytes.size(), 0), 0);
    return read_some(*ours, room);
  }

  SSL* ssl;
  Fd socket;
  std::unique_ptr<Stream> ours;
  std::vector<std::byte> room = std::vector<std::byte>(16u << 10);
  int updates_received = 0;
};

constexpr const char* kSuites[] = {"TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384",
                                   "TLS_CHACHA20_POLY1305_SHA256"};

TEST_F(Tls, RecordsAgreeWithOpenSslsThroughPaddingNewKeysAndTheClose) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  std::mt19937 random(1);
  for (int variant = 0; variant < 6; ++variant) {
    OpenSslPeer peer(*context, variant % 2 ? Side::dialling : Side::accepting,
                     kSuites[variant / 2]);
    ASSERT_STREQ(SSL_get_cipher(peer.ssl), kSuites[variant / 2]);
    const auto echo = [&](std::size_t bytes) {
      std::vector<std::byte> data(bytes);
      for (std::byte& byte : data) byte = static_cast<std::byte>(random() % 3);
      std::vector<std::byte> back(bytes);
      const auto count = static_cast<int>(bytes);
      ASSERT_EQ(SSL_write(peer.ssl, data.data(), count), count);
      ASSERT_EQ(read_some(*peer.ours, peer.room).bytes, bytes);
      ASSERT_EQ(write_some(*peer.ours, std::span(peer.room).first(bytes)).bytes, bytes);
      ASSERT_EQ(SSL_read(peer.ssl, back.data(), count), count);
      ASSERT_TRUE(back == data);
    };
    for (std::size_t record = 0; record < 301; ++record) {  // The nonce carries at 256.
      SSL_set_block_padding(peer.ssl, record % 2 * 512);
      echo(record % 50 == 0 ? peer.room.size() : record);
    }
    EXPECT_EQ(peer.updates_received, 100);
    SSL_key_update(peer.ssl, SSL_KEY_UPDATE_REQUESTED);
    echo(1);
    EXPECT_EQ(peer.updates_received, 101);

    peer.ours->finish_writing();
    EXPECT_EQ(SSL_get_error(peer.ssl, SSL_read(peer.ssl, peer.room.data(), 1)),
              SSL_ERROR_ZERO_RETURN);
    SSL_shutdown(peer.ssl);
    const IoResult end = read_some(*peer.ours, peer.room);
    EXPECT_TRUE(end.bytes == 0 && end.error == 0);
  }
}

TEST_F(Tls, ARecordWithAnyByteChangedEndsTheStreamAndLeavesNoText) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  for (const char* suite : kSuites) {
    for (std::size_t at = 0; at < 4 + TlsRecords::kOverhead; ++at) {
      OpenSslPeer peer(*context, Side::accepting, suite);
      std::string records = peer.intercept("text");
      records += peer.intercept(std::string(300, 'x'));
      records[at] ^= 1;
      EXPECT_EQ(peer.deliver(records).error, EPROTO) << suite << " " << at;
      EXPECT_EQ(read_some(*peer.ours, peer.room).error, EPROTO);
      EXPECT_TRUE(peer.room == std::vector<std::byte>(peer.room.size()));
    }
  }
}

TEST_F(Tls, ARecordCountsOnceItIsWholeAndOnlyOnce) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  OpenSslPeer peer(*context, Side::dialling, kSuites[0]);
  const std::string record = peer.intercept("text");
  for (const char byte : record.substr(0, record.size() - 1)) {
    EXPECT_EQ(peer.deliver({byte}).error, EAGAIN);
    EXPECT_FALSE(peer.ours->has_buffered_input());
  }
  EXPECT_EQ(peer.deliver({record.back()}).bytes, 4u);
  EXPECT_EQ(peer.deliver(record).error, EPROTO);
}

// The socket is empty after the read, so the poller would never lead the reader to the error.
TEST_F(Tls, ADamagedRecordBehindDataCountsAsBufferedInput) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  OpenSslPeer peer(*context, Side::accepting, kSuites[0]);
  std::string records = peer.intercept("text");
  records += peer.intercept("more");
  records.back() ^= 1;
  EXPECT_EQ(peer.deliver(records).bytes, 4u);
  EXPECT_TRUE(peer.ours->has_buffered_input());
  const iovec room{peer.room.data(), peer.room.size()};
  EXPECT_EQ(peer.ours->read_buffered({&room, 1}).error, EPROTO);
}

TEST_F(Tls, WritesFailAfterADamagedRecordAndAfterTheClose) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  OpenSslPeer broken(*context, Side::accepting, kSuites[0]);
  std::string record = broken.intercept("text");
  record.back() ^= 1;
  ASSERT_EQ(broken.deliver(record).error, EPROTO);
  OpenSslPeer closed(*context, Side::accepting, kSuites[0]);
  closed.ours->finish_writing();
  for (const std::size_t bytes : {std::size_t{1}, 2 * TlsRecords::kMaxContent}) {
    const std::vector<std::byte> data(bytes);
    EXPECT_EQ(write_some(*broken.ours, data).error, EPROTO) << bytes;
    EXPECT_EQ(write_some(*closed.ours, data).error, EPIPE) << bytes;
  }
}

TEST_F(Tls, ImpossibleLengthsAndEndlessKeyUpdatesAreRefused) {
  const auto context = std::move(TlsContext::create(tls_of(member, job)).value());
  for (const auto& header : {std::string{23, 3, 3, 0, 16}, std::string{23, 3, 3, 64, 18}}) {
    EXPECT_EQ(OpenSslPeer(*context, Side::accepting, kSuites[0]).deliver(header).error, EPROTO);
  }
  OpenSslPeer peer(*context, Side::accepting, kSuites[0]);
  for (int update = 1; update <= 33; ++update) {
    SSL_key_update(peer.ssl, SSL_KEY_UPDATE_NOT_REQUESTED);
    SSL_do_handshake(peer.ssl);
    EXPECT_EQ(read_some(*peer.ours, peer.room).error, update <= 32 ? EAGAIN : EPROTO);
  }
}

TEST_F(Tls, IntermediateAuthoritiesTravelWithTheCertificate) {
  const Identity site("site", {.issuer = &job, .authority = true});
  const Identity far("far", {.issuer = &site});
  TlsOptions tls = tls_of(far, job);
  tls.certificate += site.certificate();
  Island a(valid_options(1));
  Island b(options_with(2, tls));
  b.connect_to(a);
}

TEST_F(Tls, InvalidDialersAreRefusedAndBothSidesReportWhy) {
  const Identity foreign("foreign", {.issuer = &other_job});
  const Identity expired("expired", {.issuer = &job, .from_s = -7'200, .until_s = -3'600});
  const Identity early("early", {.issuer = &job, .from_s = 3'600, .until_s = 7'200});
  const Identity server("server", {.issuer = &job, .usage = "serverAuth"});
  struct Case {
    TlsOptions tls;
    const char* dialer_error;
    const char* listener_error;
  };
  const std::vector<Case> cases = {
      {tls_of(foreign, other_job), "certificate verify failed", "alert"},
      {tls_of(foreign, job), "alert", "certificate verify failed"},
      {tls_of(expired, job), "alert certificate expired", "has expired"},
      {tls_of(early, job), "alert", "not yet valid"},
      {tls_of(server, job), "alert", "unsuitable certificate purpose"},
      {TlsOptions{}, "", "TLS"},
  };
  // Each dial lasts until its timeout, so they all run concurrently.
  std::vector<std::pair<Island, Island>> pairs;
  for (const Case& one : cases) {
    auto& [listener, dialer] = pairs.emplace_back(valid_options(1), options_with(2, one.tls));
    listener.engine->expect(dialer.id);
    dialer.dial(listener);
  }
  for (std::size_t i = 0; i < cases.size(); ++i) {
    SCOPED_TRACE(cases[i].listener_error);
    auto& [listener, dialer] = pairs[i];
    const LinkDown down = dialer.await_down(listener.id);
    EXPECT_EQ(down.reason, LinkEnd::unreachable);
    EXPECT_TRUE(mentions(down.message, cases[i].dialer_error));
    EXPECT_TRUE(mentions(listener.await<Refused>().message, cases[i].listener_error));
    const EngineStats stats = listener.engine->stats();
    EXPECT_GE(stats.rejected.tls, 1u);
    EXPECT_EQ(stats.rejected.bad_hello, 0u);
    EXPECT_FALSE(stats.links.at(0).up);
  }
}

TEST_F(Tls, NewLinksUseAReplacedIdentityAndOldLinksStay) {
  const Identity newcomer("newcomer", {.issuer = &other_job});
  Island renewing(valid_options(1));
  Island old(valid_options(2));
  old.connect_to(renewing);
  install_pair(renewing, old);

  TlsOptions mismatched = tls_of(newcomer, other_job);
  mismatched.key = member.key();
  EXPECT_FALSE(renewing.engine->replace_tls(mismatched).ok());
  Island still_trusted(valid_options(3));
  still_trusted.connect_to(renewing);

  ASSERT_TRUE(renewing.engine->replace_tls(tls_of(newcomer, other_job)).ok());
  Island dials(options_with(4, tls_of(newcomer, other_job)));
  Island is_dialled(options_with(5, tls_of(newcomer, other_job)));
  dials.connect_to(renewing);
  renewing.connect_to(is_dialled);

  std::vector<float> x{1}, y{2}, sum_x(1), sum_y(1);
  const OpId first = renewing.all_reduce(x, sum_x);
  EXPECT_EQ(old.code(old.all_reduce(y, sum_y)), Code::ok);
  EXPECT_EQ(renewing.code(first), Code::ok);
  EXPECT_FALSE(Island(6).engine->replace_tls(tls_of(member, job)).ok());
}

TEST_F(Tls, AnExpiryIsNamedAlthoughAnotherAddressFailsLater) {
  const Identity expired("expired", {.issuer = &job, .from_s = -7'200, .until_s = -3'600});
  Island listener(options_with(1, tls_of(expired, job)));
  Island dialer(valid_options(2));
  Island plain(3);
  listener.engine->expect(dialer.id);
  dialer.engine->dial(listener.id, Endpoints{{"127.0.0.1", listener.engine->port()},
                                             {"127.0.0.1", plain.engine->port()}});
  EXPECT_TRUE(mentions(dialer.await_down(listener.id).message, "certificate has expired"));
  EXPECT_TRUE(mentions(listener.await<Refused>().message, "of this process has expired"));
}

TEST_F(Tls, NoCertificateIsRefused) {
  Island listener(valid_options(1));
  const std::unique_ptr<SSL_CTX, void (*)(SSL_CTX*)> context(SSL_CTX_new(TLS_client_method()),
                                                             SSL_CTX_free);
  const std::unique_ptr<SSL, void (*)(SSL*)> anonymous(SSL_new(context.get()), SSL_free);
  Fd socket = connected_socket(listener.engine->port());
  SSL_set_fd(anonymous.get(), socket.get());
  (void)SSL_connect(anonymous.get());  // in TLS 1.3 the client finishes before it is verified
  char byte = 0;
  EXPECT_LE(SSL_read(anonymous.get(), &byte, 1), 0);
  const Refused refused = listener.await<Refused>();
  EXPECT_TRUE(mentions(refused.message, "peer did not return a certificate"));
  EXPECT_EQ(listener.engine->stats().rejected.tls, 1u);
}

TEST_F(Tls, OlderVersionsAreRefused) {
  Island listener(valid_options(1));
  const std::unique_ptr<SSL_CTX, void (*)(SSL_CTX*)> context(SSL_CTX_new(TLS_client_method()),
                                                             SSL_CTX_free);
  SSL_CTX_set_max_proto_version(context.get(), TLS1_2_VERSION);
  const std::unique_ptr<SSL, void (*)(SSL*)> old(SSL_new(context.get()), SSL_free);
  Fd socket = connected_socket(listener.engine->port());
  SSL_set_fd(old.get(), socket.get());
  EXPECT_NE(SSL_connect(old.get()), 1);
  (void)listener.await<Refused>();
  EXPECT_EQ(listener.engine->stats().rejected.tls, 1u);
}

// Only one refusal is reported every ten seconds, so a plain disconnect must not use it up.
TEST_F(Tls, ADisconnectDoesNotHideARefusal) {
  Island listener(valid_options(1));
  const unsigned char hello[] = {0x16, 0x03, 0x01, 0x02, 0x00, 0x01};  // start of a ClientHello
  const auto await_rejections = [&](std::uint64_t count) {
    const Nanos deadline = monotonic_now() + kTimeout;
    while (listener.engine->stats().rejected.tls < count && monotonic_now() < deadline) {
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    EXPECT_EQ(listener.engine->stats().rejected.tls, count);
  };
  RawPeer polite(listener.engine->port());
  polite.send(std::as_bytes(std::span(hello)));
  polite.hang_up();
  await_rejections(1);
  RawPeer rude(listener.engine->port());
  rude.send(std::as_bytes(std::span(hello)));
  std::this_thread::sleep_for(std::chrono::milliseconds(50));  // a reset discards unread data
  rude.reset();
  await_rejections(2);
  Island stranger(options_with(2, tls_of(Identity("stranger", {.issuer = &other_job}), other_job)));
  stranger.dial(listener);
  const Refused refusal = listener.await<Refused>();
  EXPECT_TRUE(mentions(refusal.message, "alert"));
}

TEST_F(Tls, APlainListenerReportsATlsDialer) {
  Island listener(1);
  Island dialler(valid_options(2));
  listener.engine->expect(dialler.id);
  dialler.dial(listener);
  const LinkDown down = dialler.await_down(listener.id);
  EXPECT_EQ(down.reason, LinkEnd::unreachable);
  const Refused refused = listener.await<Refused>();
  EXPECT_TRUE(mentions(refused.message, "speaks TLS"));
  EXPECT_GE(listener.engine->stats().rejected.tls, 1u);
}

constexpr unsigned char kStartOfHello[] = {0x16, 0x03, 0x01, 0x02, 0x00, 0x01};

TEST_F(Tls, OthersAreServedWhileHandshakesStall) {
  EngineOptions options = valid_options(1);
  options.handshake_timeout = 3600 * kSecond;
  Island listener(options);
  RawPeer mute(listener.engine->port());
  RawPeer slow(listener.engine->port());
  slow.send(std::as_bytes(std::span(kStartOfHello)));
  options = valid_options(2);
  options.dial_timeout = kTimeout;
  Island friendly(options);
  listener.engine->expect(friendly.id);
  friendly.dial(listener);
  listener.await_up(friendly.id);
  EXPECT_EQ(listener.engine->stats().rejected.timeout, 0u);
}

TEST_F(Tls, AStallInTheHandshakeEndsInTimeOnBothSides) {
  EngineOptions options = valid_options(1);
  options.handshake_timeout = 300 * kMillisecond;
  Island listener(options);
  RawPeer mute(listener.engine->port());
  RawPeer slow(listener.engine->port());
  slow.send(std::as_bytes(std::span(kStartOfHello)));
  EXPECT_TRUE(mute.is_closed());
  EXPECT_TRUE(slow.is_closed());
  EXPECT_EQ(listener.engine->stats().rejected.timeout, 2u);

  const Fd deaf = std::move(listen_on("127.0.0.1", 0).value());
  Island dialer(valid_options(2));
  dialer.engine->dial(id_of(9), "127.0.0.1", local_port(deaf.get()));
  EXPECT_EQ(dialer.await_down(id_of(9)).reason, LinkEnd::unreachable);
}

TEST_F(Tls, InvalidOptionsAreRejectedWithAReason) {
  const TlsOptions fine = tls_of(member, job);
  const auto refused = [&](const TlsOptions& tls, const char* what) {
    const auto engine = Engine::create(options_with(1, tls));
    ASSERT_FALSE(engine.ok()) << what;
    EXPECT_EQ(engine.error().code, Code::invalid);
    EXPECT_TRUE(mentions(engine.error().message, what));
  };
  refused({fine.certificate, "", fine.authorities}, "needs all of");
  refused({"no PEM", fine.key, fine.authorities}, "certificate cannot be used");
  refused({fine.certificate, "no PEM", fine.authorities}, "key cannot be read");
  refused({fine.certificate, member.encrypted_key(), fine.authorities}, "not encrypted");
  refused({fine.certificate, job.key(), fine.authorities}, "does not belong");
  refused({fine.certificate, fine.key, "no PEM"}, "authorities' certificates cannot be read");
  const std::string half = fine.certificate.substr(0, fine.certificate.size() / 2);
  refused({fine.certificate + half, fine.key, fine.authorities}, "chain cannot be read");
  refused({fine.certificate, fine.key, fine.authorities + half}, "authorities");
}

}  // namespace tls_test
}  // namespace atoll_core::testing
