// Tests pair ops (exchange, send and recv), and the Offered and Begun notifications.

#include "atoll/topology/topology.h"
#include "op_samples.h"

namespace atoll_core::testing {
namespace exchange_test {

TEST(Exchange, FailsWhenTheLinkIsLost) {
  Loopback net(3);
  net.install_all();
  Buffers one = filled(8, 1);
  Buffers two = filled(8, 2);
  Buffers vector = filled(8, 3);
  const OpId with_one = net.submit(0, net.exchange(one, 1, 5));
  const OpId with_two = net.submit(0, net.exchange(two, 2, 5));
  const OpId op = net.submit(0, net.all_reduce(vector));
  net.core(0).link_down(peer_id(1), 0);
  net.collect();
  EXPECT_TRUE(net.ended_with(0, with_one, Code::peer_lost));
  EXPECT_FALSE(net.completed(0, with_two));
  EXPECT_FALSE(net.completed(0, op));  // collectives wait for the coordinator
}

TEST(Exchange, ADeadlineEndsItOnBothSides) {
  Loopback net(2);
  net.install_all();
  Buffers one = filled(8, 1);
  Buffers two = filled(8, 2);
  OpRequest request = net.exchange(one, 1, 5);
  request.deadline = 10;
  const OpId first = net.submit(0, request);
  net.run();
  net.core(0).tick(10);
  net.collect();
  EXPECT_TRUE(net.ended_with(0, first, Code::deadline));
  net.run();
  const OpId second = net.submit(1, net.exchange(two, 0, 5));
  EXPECT_TRUE(net.ended_with(1, second, Code::deadline));
  net.run();
  // A later exchange with another tag is unaffected.
  const OpId third = net.submit(0, net.exchange(one, 1, 6));
  net.submit(1, net.exchange(two, 0, 6));
  net.run();
  EXPECT_TRUE(net.ended_with(0, third, Code::ok));
}

TEST(Exchange, NeedsAPartnerInTheView) {
  Loopback net(3);
  Buffers buffers = filled(8, 1);
  EXPECT_TRUE(net.ended_with(0, net.submit(0, net.exchange(buffers, 1, 1)), Code::not_member));
  net.core(0).install(Loopback::view_of(1, {0, 1}), {}, Change::abort, 0);
  EXPECT_TRUE(net.ended_with(0, net.submit(0, net.exchange(buffers, 2, 1)), Code::peer_lost));
  const OpId op = net.submit(0, net.exchange(buffers, 1, 1));
  EXPECT_FALSE(net.completed(0, op));
  net.core(0).install(Loopback::view_of(2, {0}), {}, Change::drain, 0);
  net.collect();
  EXPECT_TRUE(net.ended_with(0, op, Code::peer_lost));
}

TEST(Exchange, DisagreementFailsBoth) {
  for (std::uint64_t seed = 1; seed < 50; ++seed) {
    CoreOptions options;
    options.chunk_bytes = 16;
    Loopback net(2, options);
    net.shuffle(seed);
    net.install_all();
    Buffers one = filled(40, 1);
    Buffers two = filled(41, 2);
    const OpId first = net.submit(0, net.exchange(one, 1, 5));
    const OpId second = net.submit(1, net.exchange(two, 0, 5));
    net.run();
    EXPECT_TRUE(net.ended_with(0, first, Code::mismatch));
    EXPECT_TRUE(net.ended_with(1, second, Code::mismatch));
    EXPECT_TRUE(net.blamed().empty());
  }
}

OpRequest make_send_request(Loopback& net, Buffers& buffers, std::size_t to, Sequence tag,
                            Channel channel) {
  OpRequest request = net.exchange(buffers, to, tag, channel);
  request.kind = OpKind::send;
  request.out = {};
  return request;
}

OpRequest make_recv_request(Loopback& net, Buffers& buffers, std::size_t from, Sequence tag) {
  OpRequest request = net.exchange(buffers, from, tag);
  request.kind = OpKind::recv;
  request.in = {};
  return request;
}

TEST(Send, CompletesAtTheReceiverFirst) {
  Loopback net(2);
  net.install_all();
  Buffers sent = filled(8, 1);
  Buffers got = filled(8, 0);
  const OpId send = net.submit(0, make_send_request(net, sent, 1, 5, 0));
  net.run();
  EXPECT_FALSE(net.completed(0, send));
  const OpId recv = net.submit(1, make_recv_request(net, got, 0, 5));
  EXPECT_TRUE(net.ended_with(1, recv, Code::ok));  // needs no confirmation from the sender
  EXPECT_EQ(got.out, sent.in);
  EXPECT_FALSE(net.completed(0, send));
  net.run();
  EXPECT_TRUE(net.ended_with(0, send, Code::ok));
}

TEST(Send, ATimeoutAfterDeliveryDoesNotAffectTheNextSend) {
  Loopback net(2);
  net.install_all();
  Buffers sent = filled(8, 1);
  Buffers got = filled(8, 0);
  OpRequest request = make_send_request(net, sent, 1, 5, 0);
  request.deadline = 10;
  const OpId late = net.submit(0, request);
  net.run();
  EXPECT_TRUE(net.ended_with(1, net.submit(1, make_recv_request(net, got, 0, 5)), Code::ok));
  net.core(0).tick(10);
  net.collect();
  EXPECT_TRUE(net.ended_with(0, late, Code::deadline));
  net.run();
  Buffers more = filled(8, 2);
  const OpId send = net.submit(0, make_send_request(net, more, 1, 5, 0));
  net.run();
  const OpId recv = net.submit(1, make_recv_request(net, got, 0, 5));
  net.run();
  EXPECT_TRUE(net.ended_with(1, recv, Code::ok));
  EXPECT_TRUE(net.ended_with(0, send, Code::ok));
  EXPECT_EQ(got.out, more.in);
}

// Returns a view of two members with a slow and long path, on which chunks are small.
View measured_view(Epoch epoch) {
  Topology topology;
  topology.members = 2;
  topology.links = {{}, {1e6, 0.1}, {1e6, 0.1}, {}};
  topology.egress_bytes_per_s = topology.ingress_bytes_per_s = {1e6, 1e6};
  derive(topology);
  View view = Loopback::view_of(epoch, {0, 1});
  view.topology = std::make_shared<const Topology>(std::move(topology));
  return view;
}

TEST(Send, SurvivesNewLinkFiguresInEveryOrder) {
  std::array steps = {0, 1, 2, 3};  // each side submits, and each side installs
  std::uint64_t seed = 0;
  do {
    for (const bool delivers : {false, true}) {
      SCOPED_TRACE(++seed);
      Loopback net(2);
      net.shuffle(seed);
      net.install_all();
      Buffers sent = filled(300'001, 1);
      Buffers got = filled(300'001, 0);
      OpId send = 0;
      OpId recv = 0;
      for (const int step : steps) {
        if (step == 0) send = net.submit(0, make_send_request(net, sent, 1, 5, 0));
        if (step == 1) recv = net.submit(1, make_recv_request(net, got, 0, 5));
        if (step >= 2) {
          Core& core = net.core(static_cast<std::size_t>(step - 2));
          core.fence(1, Change::drain, 0);
          core.install(measured_view(2), {}, Change::drain, 0);
          net.collect();
        }
        if (delivers) net.run();
      }
      net.run();
      ASSERT_TRUE(net.ended_with(0, send, Code::ok));
      ASSERT_TRUE(net.ended_with(1, recv, Code::ok));
      ASSERT_EQ(got.out, sent.in);
      ASSERT_TRUE(net.blamed().empty());
    }
  } while (std::ranges::next_permutation(steps).found);
}

TEST(Send, EndsWithAnAbortThatKeepsTheMembers) {
  Loopback net(2);
  net.install_all();
  Buffers old = filled(8, 1);
  const OpId lost = net.submit(0, make_send_request(net, old, 1, 5, 0));
  net.run();
  net.install_all(2);
  EXPECT_TRUE(net.ended_with(0, lost, Code::peer_lost));
  Buffers sent = filled(8, 2);
  Buffers got = filled(8, 0);
  const OpId recv = net.submit(1, make_recv_request(net, got, 0, 5));
  net.submit(0, make_send_request(net, sent, 1, 5, 0));
  net.run();
  EXPECT_TRUE(net.ended_with(1, recv, Code::ok));
  EXPECT_EQ(got.out, sent.in);
}

TEST(Listening, ReportsNewAndWaitingUnmatchedSends) {
  Loopback net(3);
  net.install_all();
  Buffers one = filled(8, 1);
  Buffers two = filled(8, 2);
  net.submit(0, make_send_request(net, one, 1, 5, 3));
  net.run();
  EXPECT_TRUE(net.offered().empty());
  net.core(1).listen(3);
  net.core(1).listen(3);
  net.collect();
  ASSERT_EQ(net.offered().size(), 1u);
  EXPECT_EQ(net.offered()[0].peer, peer_id(0));
  EXPECT_EQ(net.offered()[0].channel, 3u);
  EXPECT_EQ(net.offered()[0].tag, 5u);

  net.submit(2, make_send_request(net, two, 1, 6, 3));
  net.submit(2, make_send_request(net, two, 1, 6, 4));  // a different channel
  net.submit(2, net.exchange(two, 1, 7, 3));            // not a send
  net.run();
  ASSERT_EQ(net.offered().size(), 2u);
  EXPECT_EQ(net.offered()[1].peer, peer_id(2));
  EXPECT_EQ(net.offered()[1].tag, 6u);

  // An offered send is received normally. A send whose recv is already waiting is not offered.
  for (const auto& [from, tag] : {std::pair<std::size_t, Sequence>{2, 6}, {0, 8}}) {
    Buffers got = filled(8, 0);
    OpRequest request = net.exchange(got, from, tag, 3);
    request.kind = OpKind::recv;
    request.in = {};
    const OpId op = net.submit(1, request);
    if (tag == 8) net.submit(0, make_send_request(net, one, 1, 8, 3));
    net.run();
    EXPECT_TRUE(net.ended_with(1, op, Code::ok));
    EXPECT_EQ(got.out, tag == 6 ? two.in : one.in);
  }
  EXPECT_EQ(net.offered().size(), 2u);
}

TEST(Following, ReportsOpsStartedElsewhereOncePerView) {
  Loopback net(3);
  net.install_all();
  net.core(2).follow(0);
  Buffers one = filled(8, 1);
  OpRequest request = net.all_reduce(one);
  request.reduction = Reduction::avg;
  request.weight = 2.5;
  net.submit(0, request);
  net.run();
  ASSERT_EQ(net.begun().size(), 1u);
  EXPECT_EQ(net.begun()[0].peer, peer_id(0));
  EXPECT_EQ(net.begun()[0].sequence, 0u);
  EXPECT_EQ(net.begun()[0].weight, 2.5);

  net.core(1).follow(0);  // reports the op that has already started
  net.collect();
  EXPECT_EQ(net.begun().size(), 2u);

  for (const std::size_t peer : {0, 2}) {
    net.core(peer).install(Loopback::view_of(2, {0, 2}), {{0, 0}}, Change::abort, 0);
  }
  net.collect();
  net.run();
  ASSERT_EQ(net.begun().size(), 3u);
  EXPECT_EQ(net.begun()[2].epoch, 2u);

  Buffers other = filled(8, 2);
  OpRequest same = net.all_reduce(other);
  same.reduction = Reduction::avg;
  const OpId op = net.submit(2, same);
  net.run();
  EXPECT_TRUE(net.ended_with(2, op, Code::ok));
  EXPECT_EQ(net.begun().size(), 3u);
}

}  // namespace exchange_test
}  // namespace atoll_core::testing
