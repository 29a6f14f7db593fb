// How the reactor makes, repairs and ends links.
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <utility>

#include "atoll/base/endian.h"
#include "atoll/engine/reactor.h"
#include "atoll/net/fd.h"
#include "atoll/net/local_socket.h"
#include "atoll/net/lookup.h"
#include "atoll/net/path.h"
#include "atoll/net/shm_connection.h"
#include "atoll/net/stream_connection.h"
#include "atoll/topology/connections.h"
#include "atoll/topology/topology.h"

namespace atoll_core {

namespace {

// How long a link that this side has ended may take to send what is queued.
constexpr Nanos kLeavePatience = kSecond;

bool sends_by_bbr(const std::string& congestion) {
  if (congestion == kAutomatic) return has_congestion("bbr");
  if (!congestion.empty()) return congestion == "bbr";
  const Fd fd(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  return fd.valid() && congestion_of(fd.get()) == "bbr";
}

}  // namespace

Link* Reactor::link_to(const PeerId& peer) {
  const auto at = peers_.find(peer);
  return at == peers_.end() ? nullptr : at->second.link.get();
}

// Returns the number of connections for a new link; 0 lets its round trip decide.
std::uint32_t Reactor::connections_to(const PeerId& peer, const DiallingSide& side) {
  if (options_.connections != 0) {
    return options_.connections;
  }
  const View& view = core_.view();
  const std::optional<Rank> mine = view.rank_of(options_.self);
  const std::optional<Rank> other = view.rank_of(peer);
  if (!view.topology || view.topology->members != view.size() || !mine || !other) {
    return 0;
  }
  const double rtt_s = view.topology->link(*mine, *other).rtt_s;
  const std::uint32_t by_round_trip = connections_of_new_link(rtt_s, side);
  const std::uint32_t by_windows =
      connections_between(*view.topology, *mine, *other, send_window());
  return std::max(by_round_trip, std::min(by_windows, share_of_connections()));
}

// Returns one link's share of the connections that an engine may have.
std::uint32_t Reactor::share_of_connections() const {
  const std::size_t share = kConnectionsOfAll / std::max<std::size_t>(1, peers_.size());
  return static_cast<std::uint32_t>(std::clamp<std::size_t>(
      share, limits::kUsualConnections, limits::kMaxConnectionsPerLink));
}

bool Reactor::by_bbr() {
  if (!by_bbr_) by_bbr_ = sends_by_bbr(options_.congestion);
  return *by_bbr_;
}

DiallingSide Reactor::as_dialler(bool relayed) {
  return {share_of_connections(), options_.threads, relayed && by_bbr()};
}

// ---- commands -----------------------------------------------------------------------------------

void Reactor::handle(ExpectCommand& command) {
  Peer& peer = peers_[command.peer];
  if (!command.endpoints.empty()) {
    peer.endpoints = std::move(command.endpoints);
  }
  if (!command.names.empty()) {
    peer.names = std::move(command.names);
  }
  reconsider_ = true;
}

void Reactor::handle(DialCommand& command) {
  Peer& peer = peers_[command.peer];
  if (!command.detour) {
    peer.endpoints = command.endpoints;
  }
  if (!command.names.empty()) {
    peer.names = std::move(command.names);
  }
  if (!peer.link) {
    dial(command.peer, command.endpoints, std::move(command.detour));
  }
}

void Reactor::handle(DropCommand& command) {
  const auto at = peers_.find(command.peer);
  if (at == peers_.end()) {
    return;
  }
  const bool dialling = cancel_dial(command.peer);
  relay_->cut_off(command.peer);
  let_go(at->second);
  std::unique_ptr<Link> link = std::move(at->second.link);
  const bool up = link != nullptr;
  peers_.erase(at);
  if (up) {
    core_.link_down(command.peer, monotonic_now());
    fetcher_.link_down(command.peer);
    prober_.link_down(command.peer);
    probe_answers_.link_down(command.peer);
    leave(std::move(link), kLeavePatience);
  }
  if (up || dialling) {
    events_.push(LinkDown{command.peer, LinkEnd::dropped, "this peer dropped the link"});
  }
}

void Reactor::handle(ResolvedCommand& command) {
  dialer_->resolved(command.ticket, std::move(command.addresses), monotonic_now());
}

// ---- handshakes ---------------------------------------------------------------------------------

AcceptorOwner::Welcome Reactor::welcome(const PeerId& peer, const Nonce& nonce) {
  const auto at = peers_.find(peer);
  if (at == peers_.end()) {
    return Welcome::later;
  }
  Link* link = at->second.link.get();
  if (link != nullptr && (at->second.nonce == nonce || link->connections() > 0)) {
    // A new link while the old one is up: the old one's loss will be noticed, or it is a mistake.
    return at->second.nonce == nonce ? Welcome::known : Welcome::later;
  }
  if (link != nullptr) {  // a peer that dials a new link will not repair the old one
    link->fail(LinkEnd::reset, "the peer has lost the link, and begins anew");
  }
  // When both dial each other, the link that the lower id dials is the one, if it gets that far.
  const bool mine_first = in_contact(peer) && options_.self < peer;
  return mine_first ? Welcome::later : Welcome::yes;
}

bool Reactor::may_be(const PeerId& peer, const std::string& holder) const {
  const auto at = peers_.find(peer);
  if (!tls_ || at == peers_.end() || at->second.names.empty()) {
    return true;
  }
  const Names& names = at->second.names;
  return std::find(names.begin(), names.end(), holder) != names.end();
}

void Reactor::impostor(const std::string& message) {
  ++impostors_;
  refused(message);
}

void Reactor::refused(const std::string& message) {
  const Nanos now = monotonic_now();
  if (refused_told_ == kNever || now - refused_told_ >= limits::kRefusedEvery) {
    refused_told_ = now;
    events_.push(Refused{message});
  }
}

void Reactor::accepted(const PeerId& peer, const Hello& ack, Streams streams) {
  cancel_dial(peer);
  establish(peer, ack, std::move(streams), {});
  Peer& one = peers_.at(peer);
  one.relay = std::exchange(one.called, std::nullopt);
}

void Reactor::dialled(const PeerId& peer, const Hello& ack, Streams streams, const Route& route) {
  establish(peer, ack, std::move(streams), {route});
  if (route.detour) {
    peers_.at(peer).relay = route.detour->relay;
  }
  reconsider_ = true;
}

void Reactor::unreachable(const PeerId& peer, const std::string& message) {
  events_.push(LinkDown{peer, LinkEnd::unreachable, message});
  reconsider_ = true;
}

void Reactor::look_up(std::uint64_t ticket, const std::string& host, std::uint16_t port) {
  look_up_detached(host, port,
                   [mailbox = mailbox_, ticket](Result<std::vector<Address>> addresses) {
                     mailbox->post(ResolvedCommand{ticket, std::move(addresses)});
                   });
}

// ---- links --------------------------------------------------------------------------------------

std::unique_ptr<Connection> Reactor::connection_over(std::unique_ptr<Stream> stream,
                                                     bool checksums) const {
  tune(stream->fd(), options_.silence, options_.keepalive, options_.congestion);
  return std::make_unique<StreamConnection>(std::move(stream), checksums);
}

void Reactor::establish(const PeerId& id, const Hello& ack, Streams streams,
                        std::vector<Route> route) {
  const bool checksums = (ack.flags & kHelloChecksums) != 0;
  std::vector<std::unique_ptr<Connection>> connections;
  for (auto& stream : streams) {
    connections.push_back(connection_over(std::move(stream), checksums));
  }
  establish(id, ack.nonce, tls_ ? Transport::tls : Transport::tcp, std::move(connections));
  peers_.at(id).route = std::move(route);
  peers_.at(id).checksums = checksums;
}

void Reactor::establish(const PeerId& id, const Nonce& nonce, Transport transport,
                        std::vector<std::unique_ptr<Connection>> connections) {
  Peer& peer = peers_.at(id);
  check(!peer.link, "Reactor::establish: there is a link already");
  const LinkTiming timing{options_.heartbeat, options_.silence, options_.repair_grace};
  auto link = Link::create(*poller_, id, std::move(connections), timing, *this);
  if (!link) {
    events_.push(LinkDown{id, LinkEnd::unreachable, link.error().message});
    return;
  }
  peer.link = std::move(link.value());
  if (options_.connections == 0 && by_bbr()) peer.link->spare_connections();
  peer.nonce = nonce;
  peer.transport = transport;
  peer.route.clear();
  peer.relay.reset();
  links_due_ = 0;
  events_.push(LinkUp{id});
}

void Reactor::leave(std::unique_ptr<Link> link, Nanos patience) {
  link->leave();
  link->depart();
  leaving_.push_back(Leaving{std::move(link), monotonic_now() + patience});
  links_due_ = 0;
}

void Reactor::ended(Link& link, LinkEnd reason, const std::string& message) {
  const PeerId id = link.peer();
  Peer& peer = peers_.at(id);
  check(peer.link.get() == &link, "Reactor::ended: an unknown link ended");
  const Nanos now = monotonic_now();
  peer.past += link.tally(now);
  peer.past_retransmitted += link.figures().retransmitted;
  let_go(peer);
  dialer_->cancel(id);
  graveyard_.push_back(std::move(peer.link));
  protocol_errors_ += reason == LinkEnd::protocol ? 1 : 0;
  core_.link_down(id, now);
  fetcher_.link_down(id);
  prober_.link_down(id);
  probe_answers_.link_down(id);
  events_.push(LinkDown{id, reason, "link to peer " + id.shorthand() + ": " + message});
  reconsider_ = true;
}

Destination Reactor::place(Link& link, const FrameHeader& header) {
  Destination destination;
  if (header.type == FrameType::data) {
    destination.span = core_.place(link.peer(), header, destination.op);
  } else if (header.type == FrameType::state_data) {
    destination = fetcher_.place(link.peer(), header);
  }
  return destination;
}

Status Reactor::deliver(Link& link, const FrameHeader& header, std::span<const std::byte> payload) {
  Status status = Unit{};
  switch (header.type) {
    case FrameType::state_request: status = serve(link, header, payload); break;
    case FrameType::relay_call: heard_call(link.peer(), payload); break;
    case FrameType::probe: status = answer_probe(link, header); break;
    case FrameType::probe_reply: status = end_probe(link, header, payload); break;
    case FrameType::island_value: status = gather_.deliver(link.peer(), header); break;
    case FrameType::state_data:
    case FrameType::state_nack: status = fetcher_.deliver(link.peer(), header, payload); break;
    default: status = core_.deliver(link.peer(), header, payload, monotonic_now()); break;
  }
  pump();
  if (!status.ok()) {
    return Error{Code::protocol, 0, status.error().message};
  }
  return status;
}

Status Reactor::serve(Link& link, const FrameHeader& header, std::span<const std::byte> payload) {
  const auto length = load_le<std::uint64_t>(payload.data());
  auto answer = state_server_.answer(header, length, link.donations());
  if (auto* donation = std::get_if<Donation>(&answer)) {
    donated_bytes_ += donation->rest.size();
    link.donate(std::move(*donation));
  } else {
    link.send_control(std::move(std::get<OutFrame>(answer)));
  }
  return Unit{};
}

EngineStats Reactor::stats() const {
  EngineStats stats;
  const Nanos now = monotonic_now();
  for (const auto& [id, peer] : peers_) {
    LinkTally tally = peer.past;
    TcpFigures figures;
    if (peer.link) {
      tally += peer.link->tally(now);
      figures = peer.link->figures();
    }
    stats.links.push_back(LinkStats{.peer = id,
                                    .up = peer.link != nullptr,
                                    .relay = peer.link ? peer.relay : std::nullopt,
                                    .transport = peer.link ? peer.transport : Transport::none,
                                    .connections = peer.link ? peer.link->connections() : 0,
                                    .expected_bytes_per_s = peer.link ? peer.link->expected_bytes_per_s() : 0,
                                    .delivered_bytes_per_s = peer.link ? peer.link->delivered_bytes_per_s() : 0,
                                    .pace_bytes_per_s = peer.link ? peer.link->pace_bytes_per_s() : 0,
                                    .repairs = tally.repairs,
                                    .damaged_frames = tally.damaged,
                                    .saved_bytes = tally.saved_bytes,
                                    .sent_bytes = tally.sent_bytes,
                                    .received_bytes = tally.received_bytes,
                                    .sending = tally.sending,
                                    .receiving = tally.receiving,
                                    .round_trip = figures.round_trip,
                                    .retransmitted = peer.past_retransmitted + figures.retransmitted});
  }
  stats.core = core_.tally();
  Rejections rejections = acceptor_->rejections();
  if (local_acceptor_) {
    rejections += local_acceptor_->rejections();
  }
  stats.shared_memory_failures = local_dialer_ ? local_dialer_->failures() : 0;
  stats.rejected_bad_hello = rejections.bad_hello;
  stats.rejected_garbage = rejections.garbage;
  stats.rejected_timeout = rejections.timeout;
  stats.rejected_overload = rejections.overload;
  stats.rejected_tls = rejections.tls;
  stats.rejected_name = rejections.name + impostors_;
  stats.protocol_errors = protocol_errors_;
  stats.donated_bytes = donated_bytes_;
  stats.withheld = state_server_.withheld();
  stats.relay = relay_->tally();
  return stats;
}

// ---- peers on this host: shared memory first, then the network ----------------------------------

// Sets up shared-memory links. Failures are ignored, because the network serves as well.
void Reactor::meet_locally(std::uint16_t port) {
  LocalDialer::Options dialing;
  dialing.self = options_.self;
  dialing.secret = options_.secret;
  // A peer that holds our HELLO until we are welcome may take long, but enough must be left of the
  // dial's time to try the network.
  dialing.patience = std::min(options_.handshake_timeout, options_.dial_timeout / 4);
  LocalDialerOwner& owner = *this;
  local_dialer_ = std::make_unique<LocalDialer>(*poller_, dialing, owner);
  auto listener = listen_locally({options_.self, port});
  if (!listener) {
    return;
  }
  const Acceptor::Options accepting{options_.self, options_.secret, options_.handshake_timeout};
  auto acceptor =
      LocalAcceptor::create(*poller_, std::move(listener.value()), accepting, *this);
  if (acceptor) {
    local_acceptor_ = std::move(acceptor.value());
  }
}

void Reactor::dial(const PeerId& peer, const Endpoints& endpoints,
                   std::shared_ptr<const Detour> detour) {
  const Nanos now = monotonic_now();
  cancel_dial(peer);
  if (detour) {
    const DiallingSide side = as_dialler(true);
    dialer_->dial(peer, endpoints, connections_to(peer, side), side, now, now, std::move(detour));
    reconsider_ = true;
    return;
  }
  const DialTarget target{peer, endpoints, now};
  if (local_dialer_) {
    local_dialer_->dial(target, now);
  } else {
    not_local(target, "");
  }
}

void Reactor::not_local(const DialTarget& target, const std::string& why) {
  if (!why.empty()) {
    not_shared(target.peer, why);
  }
  const DiallingSide side = as_dialler(false);
  dialer_->dial(target.peer, target.endpoints, connections_to(target.peer, side), side,
                target.began, monotonic_now());
  reconsider_ = true;
}

void Reactor::not_shared(const PeerId& peer, const std::string& why) {
  const Nanos now = monotonic_now();
  if (not_local_told_ == kNever || now - not_local_told_ >= limits::kRefusedEvery) {
    not_local_told_ = now;
    events_.push(NotLocal{peer, "peer " + peer.shorthand() + " of this host is reached over the " +
                                    "network, not through shared memory: " + why});
  }
}

bool Reactor::in_contact(const PeerId& peer) const {
  return dialer_->in_contact(peer) || (local_dialer_ && local_dialer_->dialling(peer));
}

bool Reactor::cancel_dial(const PeerId& peer) {
  const bool locally = local_dialer_ && local_dialer_->cancel(peer);
  return dialer_->cancel(peer) || locally;
}

void Reactor::accepted(const PeerId& peer, const Nonce& nonce, LocalChannel channel) {
  cancel_dial(peer);
  establish(peer, nonce, std::move(channel));
}

void Reactor::dialled(const PeerId& peer, const Nonce& nonce, LocalChannel channel) {
  establish(peer, nonce, std::move(channel));
  reconsider_ = true;
}

void Reactor::establish(const PeerId& id, const Nonce& nonce, LocalChannel channel) {
  RobustFutex& mine = channel.memory.robust_futex(channel.dialled ? 0 : 1);
  RobustFutex& other = channel.memory.robust_futex(channel.dialled ? 1 : 0);
  std::vector<std::unique_ptr<Connection>> connections;
  connections.push_back(std::make_unique<ShmConnection>(std::move(channel)));
  establish(id, nonce, Transport::shm, std::move(connections));
  Peer& peer = peers_.at(id);
  if (peer.link && held_futexes_) {
    held_futexes_->hold(mine);
    peer.held_futex = &mine;
    peer.watch = deaths_ ? deaths_->watch(other) : 0;
  }
}

void Reactor::let_go(Peer& peer) {
  if (RobustFutex* word = std::exchange(peer.held_futex, nullptr)) {
    held_futexes_->release(*word);
  }
  if (const std::uint64_t ticket = std::exchange(peer.watch, 0); ticket != 0) {
    deaths_->forget(ticket);
  }
}

void Reactor::handle(DiedCommand& command) {
  for (auto& [id, peer] : peers_) {
    if (peer.watch == command.ticket && peer.link) {
      peer.link->fail(LinkEnd::died, "its process has died");
      return;
    }
  }
}

// ---- lost connections ---------------------------------------------------------------------------
// The side that has dialled a link dials again for each connection that is lost. The other side waits
// for it; only when all connections are lost and it knows where the peer listens does it dial as
// well, because a refused connection is the quickest proof that a process has died.

Repair Reactor::lost(Link& link, std::uint32_t slot) {
  const PeerId& id = link.peer();
  const Peer& peer = peers_.at(id);
  links_due_ = 0;
  reconsider_ = true;  // with its last connection gone, another link may take the place of this one
  if (!peer.route.empty()) {
    to_redial_.push_back({id, slot, {}});
    return Repair::by_us;
  }
  // Through a relay the peer can only be waited for, and its own addresses cannot be reached.
  if (link.connections() > 0 || peer.endpoints.empty() || peer.relay) {
    return Repair::by_peer;
  }
  for (std::uint32_t i = 0; i < link.slots(); ++i) {
    to_redial_.push_back({id, i, {}});
  }
  return Repair::by_us;
}

void Reactor::displaced(Link& link, const FrameHeader& header) {
  if (header.type == FrameType::state_data) {
    fetcher_.displaced(link.peer(), header);
  }
}

// Starts the repairs that were noted while other calls were on the stack.
void Reactor::mend() {
  for (const Gap& gap : std::exchange(to_redial_, {})) {
    const auto at = peers_.find(gap.peer);
    if (at == peers_.end() || !at->second.link || !at->second.link->is_empty(gap.slot)) {
      continue;
    }
    dialer_->redial(gap.peer, gap.slot, at->second.nonce, at->second.route, at->second.endpoints,
                    monotonic_now());
  }
  for (const Gap& gap : std::exchange(hopeless_, {})) {
    dialer_->cancel_repair(gap.peer, gap.slot);
    if (Link* link = link_to(gap.peer)) {
      link->give_up(gap.slot, gap.verdict);
    }
  }
}

void Reactor::irreparable(const PeerId& peer, std::uint32_t slot, const std::string& message) {
  hopeless_.push_back({peer, slot, message});
}

bool Reactor::describe(const PeerId& peer, std::uint32_t slot, Hello& hello) {
  Link* link = link_to(peer);
  if (link == nullptr || !link->is_empty(slot)) {
    return false;
  }
  link->describe(slot, hello);
  return true;
}

void Reactor::redialled(const PeerId& peer, const Hello& ack, std::unique_ptr<Stream> stream) {
  if (Link* link = link_to(peer)) {
    link->resume(*poller_, connection_over(std::move(stream), peers_.at(peer).checksums), ack);
    links_due_ = 0;
  }
  reconsider_ = true;
}

AcceptorOwner::Answer Reactor::repair(const Hello& hello, Hello& ack) {
  const auto at = peers_.find(hello.sender);
  if (at == peers_.end() || !at->second.link || at->second.nonce != hello.nonce ||
      at->second.link->slots() != hello.connections) {
    return Answer::gone;
  }
  const std::uint32_t slot = hello.connection_index;
  if (!at->second.route.empty() && dialer_->in_contact(hello.sender, slot)) {
    return Answer::later;  // when both dial, the side that has dialled the link goes first
  }
  if (!at->second.link->make_way(hello, ack)) {
    return Answer::stale;
  }
  dialer_->cancel_repair(hello.sender, slot);
  return Answer::yes;
}

void Reactor::repaired(const Hello& hello, std::unique_ptr<Stream> stream) {
  if (Link* link = link_to(hello.sender)) {
    link->resume(*poller_, connection_over(std::move(stream), peers_.at(hello.sender).checksums), hello);
    links_due_ = 0;
    peers_.at(hello.sender).called.reset();
  }
}

// ---- relays -------------------------------------------------------------------------------------

void Reactor::handle(CarryCommand& command) {
  if (command.ticket) {
    relay_->allow(command.one, command.other, *command.ticket);
  } else {
    relay_->forbid(command.one, command.other);
  }
}

// ---- this engine is the relay -------------------------------------------------------------------

void Reactor::relay(FrameType what, const Hello& hello, Fd socket) {
  if (what == FrameType::relay_ask) {
    relay_->ask(hello, std::move(socket));
  } else {
    relay_->answer(hello, std::move(socket));
  }
}

bool Reactor::call(const PeerId& target, const PeerId& asker, const Nonce& nonce) {
  Link* link = link_to(target);
  if (link == nullptr) {
    return false;
  }
  FrameHeader header;
  header.type = FrameType::relay_call;
  header.length = static_cast<std::uint32_t>(kRelayCallBytes);
  OutFrame frame;
  frame.header = encode_header(header);
  frame.owned.resize(kRelayCallBytes);
  for (std::size_t i = 0; i < nonce.size(); ++i) {
    frame.owned[i] = static_cast<std::byte>(asker.bytes[i]);
    frame.owned[asker.bytes.size() + i] = static_cast<std::byte>(nonce[i]);
  }
  frame.payload = frame.owned;
  link->send_control(std::move(frame));
  return true;
}

// ---- another one is -----------------------------------------------------------------------------

// The caller may not be expected yet: the acceptor holds its HELLO until it is, as it does for all.
void Reactor::heard_call(const PeerId& relay, std::span<const std::byte> payload) {
  PeerId asker;
  Nonce nonce{};
  for (std::size_t i = 0; i < nonce.size(); ++i) {
    asker.bytes[i] = std::to_integer<std::uint8_t>(payload[i]);
    nonce[i] = std::to_integer<std::uint8_t>(payload[asker.bytes.size() + i]);
  }
  const Peer& through = peers_.at(relay);
  if (const auto at = peers_.find(asker); at != peers_.end()) {
    at->second.called = relay;
  }
  auto detour =
      std::make_shared<const Detour>(Detour{relay, answer_relay(options_.self, asker, nonce)});
  dialer_->answer(asker, std::move(detour), through.route, through.endpoints, monotonic_now());
}

void Reactor::answered(Fd socket) { acceptor_->take(std::move(socket), monotonic_now()); }

}  // namespace atoll_core
