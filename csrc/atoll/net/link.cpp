#include "atoll/net/link.h"

#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <utility>

#include "atoll/base/endian.h"
#include "atoll/packing/payload.h"

namespace atoll_core {

namespace {

// This many damaged frames in a row are no accident of the network, and end the link.
constexpr std::uint32_t kMostDamaged = 16;

OutFrame bare_frame(FrameType type) {
  FrameHeader header;
  header.type = type;
  OutFrame frame;
  frame.header = encode_header(header);
  return frame;
}

bool packs_over(const Connection& connection, Packing mode) {
  if (!connection.replaceable() || mode == Packing::never) return false;
  return mode == Packing::always || !connection.stays_on_host();
}

// A path may let handshakes through and nothing after them (one that drops large packets, one that
// is up for moments). This many new connections count as a sign of life, until something comes on
// one.
constexpr std::uint32_t kMostUnproven = 2;

}  // namespace

const char* link_end_name(LinkEnd reason) {
  switch (reason) {
    case LinkEnd::unreachable: return "unreachable";
    case LinkEnd::reset: return "reset";
    case LinkEnd::silent: return "silent";
    case LinkEnd::protocol: return "protocol";
    case LinkEnd::bye: return "bye";
    case LinkEnd::dropped: return "dropped";
    case LinkEnd::died: return "died";
  }
  return "unknown";
}

LinkTally& LinkTally::operator+=(const LinkTally& other) {
  sent_bytes += other.sent_bytes;
  received_bytes += other.received_bytes;
  sending += other.sending;
  receiving += other.receiving;
  repairs += other.repairs;
  damaged += other.damaged;
  saved_bytes += other.saved_bytes;
  return *this;
}

Link::Link(const PeerId& peer, LinkTiming timing, LinkOwner& owner)
    : peer_(peer), timing_(timing), owner_(owner), last_received_(monotonic_now()) {}

Result<std::unique_ptr<Link>> Link::create(Poller& poller, const PeerId& peer,
                                           std::vector<std::unique_ptr<Connection>> connections,
                                           LinkTiming timing, LinkOwner& owner) {
  std::unique_ptr<Link> link(new Link(peer, timing, owner));
  for (auto& connection : connections) {
    connection->slot = link->slots();
    if (Status status = connection->start(poller, *link); !status.ok()) {
      return status.error();
    }
    connection->last_sent = connection->last_heard = link->last_received_;
    link->packs_ = packs_over(*connection, owner.packing_pace().mode());
    link->slots_.emplace_back().connection = std::move(connection);
  }
  // A heartbeat at once: it says that this side unpacks.
  if (link->packs_) link->slots_[0].connection->last_sent -= timing.heartbeat;
  return link;
}

std::uint32_t Link::connections() const {
  return static_cast<std::uint32_t>(
      std::count_if(slots_.begin(), slots_.end(), [](const Slot& slot) { return slot.connection != nullptr; }));
}

bool Link::is_empty(std::uint32_t slot) const {
  return slot < slots_.size() && slots_[slot].connection == nullptr;
}

LinkTally Link::tally(Nanos now) const {
  LinkTally tally = tally_;
  tally.sending += sending_since_ == kNever ? 0 : now - sending_since_;
  tally.receiving += receiving_since_ == kNever ? 0 : now - receiving_since_;
  return tally;
}

TcpFigures Link::figures() const {
  TcpFigures all{.retransmitted = past_retransmitted_};
  for (const Slot& slot : slots_) {
    if (!slot.connection) {
      continue;
    }
    const TcpFigures one = slot.connection->figures();
    all.retransmitted += one.retransmitted;
    if (one.round_trip > 0 && (all.round_trip == 0 || one.round_trip < all.round_trip)) {
      all.round_trip = one.round_trip;
    }
  }
  return all;
}

// ---- receiving ----------------------------------------------------------------------------------

void Link::ready(Connection& connection, std::uint32_t events) {
  if (stage_ == Stage::leaving) {
    depart();
  }
  if (stage_ != Stage::up) {
    return;
  }
  if ((events & (EPOLLIN | EPOLLHUP | EPOLLERR)) != 0) {
    receive_from(connection);
  }
  if ((events & EPOLLOUT) != 0 && stage_ == Stage::up && !connection.retired()) {
    write_to(connection);
    note_sending(monotonic_now());
  }
}

void Link::receive_from(Connection& connection) {
  const std::uint64_t before = tally_.received_bytes;
  Status status = connection.receive();
  if (tally_.received_bytes != before) {
    last_received_ = connection.last_heard = monotonic_now();
    unproven_ = 0;
  }
  if (status.ok() || stage_ != Stage::up || connection.retired()) {
    return;
  }
  const Error& error = status.error();
  const bool damaged = error.code == Code::io && error.sys_errno == EBADMSG;
  tally_.damaged += damaged ? 1 : 0;
  if (damaged && ++slots_[connection.slot].damaged >= kMostDamaged) {
    fail(LinkEnd::protocol, "frame after frame arrived damaged");
  } else if (error.code == Code::protocol) {
    fail(LinkEnd::protocol, error.message);
  } else if (byes_ > 0) {
    fail(LinkEnd::bye, "the peer said bye");
  } else if (error.sys_errno == ETIMEDOUT) {
    lose(connection.slot, LinkEnd::silent, "the peer acknowledged nothing: " + error.message);
  } else {
    lose(connection.slot, LinkEnd::reset, error.message);
  }
}

Status Link::deliver(Connection& connection, const FrameHeader& header,
                     std::span<const std::byte> payload, bool thrown_away) {
  Slot& slot = slots_[connection.slot];
  if (header.type == FrameType::heartbeat) {
    peer_unpacks_ = (header.phase & kUnpacks) != 0;
    return connection.replaceable() ? heard_count(slot, header.sequence) : Status(Unit{});
  }
  if (connection.replaceable()) {
    slot.damaged = 0;
    slot.log.arrived(kHeaderBytes + header.length);
    if (slot.log.ack_due()) {
      want_flush();
    }
  }
  if (thrown_away) {
    return Unit{};
  }
  switch (header.type) {
    case FrameType::bye: heard_bye(connection); return Unit{};
    case FrameType::hello:
    case FrameType::hello_ack:
    case FrameType::relay_ask:
    case FrameType::relay_answer:
      return Error{Code::protocol, 0, "the peer sent a second handshake on one connection"};
    default:
      return is_packed(header) ? deliver_packed(header, payload)
                               : owner_.deliver(*this, header, payload);
  }
}

Status Link::heard_count(Slot& slot, std::uint64_t received) {
  const bool was_full = slot.log.full();
  Status status = slot.log.acknowledged(received);
  if (was_full && !slot.log.full()) {
    want_flush();
  }
  return status;
}

// A BYE is the last frame of its connection; others may still carry what was sent before it. A slot
// that is empty has nothing to carry any more: a leaving peer repairs nothing.
void Link::heard_bye(Connection& connection) {
  connection.retire();
  ++byes_;
  if (std::all_of(slots_.begin(), slots_.end(), [](const Slot& slot) {
        return !slot.connection || slot.connection->retired();
      })) {
    fail(LinkEnd::bye, "the peer said bye");
  }
}

void Link::received(std::size_t bytes) { tally_.received_bytes += bytes; }

void Link::sent(std::size_t bytes) {
  tally_.sent_bytes += bytes;
  if (packs_) owner_.packing_pace().sent(bytes);
  if (!in_use_) return;
  if (const Nanos now = monotonic_now(); in_use_->due(now)) {
    const std::uint32_t before = in_use_->count();
    in_use_->observe(path(), now);
    if (in_use_->count() > before && !over()) want_flush();
  }
}

void Link::inside_payload(bool inside) {
  if (inside && payloads_++ == 0) {
    receiving_since_ = monotonic_now();
  } else if (!inside && --payloads_ == 0 && receiving_since_ != kNever) {
    tally_.receiving += monotonic_now() - receiving_since_;
    receiving_since_ = kNever;
  }
}

// ---- time and the end ---------------------------------------------------------------------------

Nanos Link::tick(Nanos now) {
  spent_.clear();
  if (stage_ != Stage::up) {
    return kNever;
  }
  if (connections() > 0 && now - last_received_ >= timing_.silence) {
    fail(LinkEnd::silent, "nothing was heard for " +
                             std::to_string((now - last_received_) / kMillisecond) + " ms");
    return kNever;
  }
  Nanos next = kNever;
  for (Slot& slot : slots_) {
    if (!slot.connection) {
      const Nanos due = repair_deadline(slot);
      if (now >= due) {
        fail(slot.reason, slot.why + "; no other connection took its place within " +
                              std::to_string((now - slot.lost_at) / kMillisecond) + " ms");
      }
      next = std::min(next, due);
    } else if (!slot.connection->retired()) {
      beat(slot, now, next);
    }
    if (stage_ != Stage::up) {
      return kNever;
    }
  }
  return spent_.empty() ? next : now;
}

// Heartbeats, and the silence of one connection among others. False when the connection is lost.
bool Link::beat(Slot& slot, Nanos now, Nanos& next) {
  Connection& connection = *slot.connection;
  if (connection.unread()) {
    receive_from(connection);
    if (stage_ != Stage::up || connection.retired()) {
      return false;
    }
  }
  if (now - connection.last_heard >= timing_.silence) {
    lose(connection.slot, LinkEnd::silent, "one connection was silent");
    return false;
  }
  Nanos due = connection.last_sent + timing_.heartbeat;
  if (now >= due) {
    due = now + timing_.heartbeat;
    if (!connection.writing()) {
      connection.append(heartbeat(slot));
      write_to(connection);
      if (stage_ != Stage::up || connection.retired()) {
        return false;
      }
    }
  }
  next = std::min({next, due, connection.last_heard + timing_.silence});
  return true;
}

void Link::fail(LinkEnd reason, const std::string& message) {
  if (stage_ != Stage::up) {
    return;
  }
  stage_ = Stage::ended;
  const Nanos now = monotonic_now();
  stop_sending(now);
  const LinkTally total = tally(now);
  tally_ = total;
  receiving_since_ = kNever;
  owner_.ended(*this, reason, message);
}

void Link::leave() {
  check(stage_ == Stage::up, "Link::leave: it has ended");
  stage_ = Stage::leaving;
  stop_sending(monotonic_now());
  receiving_since_ = kNever;
  queue_.drop_donations();
  queue_.drop_filler();
}

bool Link::depart() {
  spent_.clear();
  bool writing = false;
  for (const Slot& slot : slots_) {
    Connection* connection = slot.connection.get();
    if (connection == nullptr || connection->retired()) {
      continue;
    }
    if (!connection->flush().ok() || connection->drain()) {
      connection->retire();
    } else {
      writing = writing || connection->writing();
    }
  }
  bool gone = true;
  for (const Slot& slot : slots_) {
    Connection* connection = slot.connection.get();
    if (connection == nullptr || connection->retired()) {
      continue;
    }
    gone = false;
    // BYE is sent last, because one connection's frames may arrive after another's BYE.
    if (!writing && !farewell_) {
      connection->append(bare_frame(FrameType::bye));
      if (!connection->flush().ok()) {
        connection->retire();
      }
    }
    if (farewell_ && !connection->retired() && !connection->writing()) {
      connection->finish_writing();
    }
  }
  farewell_ = farewell_ || !writing;
  return gone;
}

// ---- sending ------------------------------------------------------------------------------------

void Link::send_control(OutFrame frame) {
  queue_.push_control(std::move(frame));
  queued();
}

void Link::data_waiting() {
  queue_.data_waiting();
  queued();
}

void Link::donate(Donation donation) {
  queue_.push_donation(std::move(donation));
  queued();
}

void Link::send_filler(OutFrame frame) {
  queue_.push_filler(std::move(frame));
  queued();
}

void Link::queued() {
  if (sending_since_ == kNever && stage_ == Stage::up) {
    sending_since_ = monotonic_now();
    if (packs_) owner_.packing_pace().begin_sending(sending_since_);
  }
  want_flush();
}

void Link::want_flush() {
  if (!flush_wanted_) {
    flush_wanted_ = true;
    owner_.wants_flush(*this);
  }
}

bool Link::take(Connection& connection, OutFrame& frame) {
  Slot& slot = slots_[connection.slot];
  if (slot.log.ack_due()) {
    frame = heartbeat(slot);
    return true;
  }
  const auto pull = [this](OutFrame& data) { return pull_in_time(data); };
  if (slot.log.take_again(frame)) return true;
  if (slot.log.full() || !is_in_use(connection.slot) || !queue_.take(frame, pull)) return false;
  if (frame.header[3] == static_cast<std::byte>(FrameType::state_data)) pack_payload(frame);
  return true;
}

void Link::spare_connections() {
  if (path().least_round_trip_s > 0) in_use_.emplace();
}

// The first connections that live are in use, so a spare one stands in for one that is lost.
bool Link::is_in_use(std::uint32_t slot) const {
  const auto lives = [](const Slot& one) { return one.connection && !one.connection->retired(); };
  return !in_use_ || std::count_if(slots_.begin(), slots_.begin() + slot, lives) < in_use_->count();
}

void Link::wrote(Connection& connection, OutFrame frame) {
  slots_[connection.slot].log.wrote(std::move(frame));
}

// A heartbeat also acknowledges the frames received on its slot.
OutFrame Link::heartbeat(Slot& slot) {
  FrameHeader header;
  header.sequence = slot.log.acknowledge();
  header.phase = kUnpacks;
  OutFrame frame;
  frame.header = encode_header(header);
  return frame;
}

// Ends the interval of sending when nothing is left.
void Link::note_sending(Nanos now) {
  const bool busy =
      held_until_ != kNever || !queue_.empty() || std::any_of(slots_.begin(), slots_.end(), [](const Slot& slot) {
        return slot.log.again() || (slot.connection && slot.connection->writing());
      });
  if (!busy) stop_sending(now);
}

void Link::stop_sending(Nanos now) {
  if (sending_since_ == kNever) return;
  tally_.sending += now - sending_since_;
  sending_since_ = kNever;
  if (packs_) owner_.packing_pace().end_sending(now);
}

void Link::write_to(Connection& connection) {
  const std::uint64_t before = tally_.sent_bytes;
  Status status = connection.flush();
  if (tally_.sent_bytes != before) {
    connection.last_sent = monotonic_now();
  }
  if (!status.ok() && stage_ == Stage::up) {
    // The peer may have said why before it closed: read that first.
    receive_from(connection);
    if (stage_ != Stage::up || connection.retired()) {
      return;
    }
    const std::string why = "sending failed: " + status.error().message;
    if (status.error().code == Code::protocol) {
      fail(LinkEnd::protocol, why);
    } else {
      lose(connection.slot, LinkEnd::reset, why);
    }
  }
}

void Link::flush() {
  flush_wanted_ = false;
  if (stage_ != Stage::up) {
    return;
  }
  // Each connection in turn begins, so that connections which are never full share the work.
  const std::size_t count = slots_.size();
  for (std::size_t i = 0; i < count && stage_ == Stage::up; ++i) {
    Slot& slot = slots_[(turn_ + i) % count];
    const bool work = !queue_.empty() || slot.log.again() || slot.log.ack_due();
    if (work && slot.connection && !slot.connection->blocked() && !slot.connection->retired()) {
      write_to(*slot.connection);
    }
  }
  turn_ = (turn_ + 1) % (in_use_ ? std::min<std::size_t>(count, in_use_->count()) : count);
  note_sending(monotonic_now());
}

void Link::forget(OpId op) {
  queue_.purge(op);
  for (Slot& slot : slots_) {
    slot.log.forget(op);
    if (slot.connection) {
      slot.connection->forget(op);
    }
  }
}

// ---- pacing: it limits data; other frames are small or have limits of their own -----------------

bool Link::expect(double bytes_per_s) {
  const bool news = pacer_.expect(path().least_round_trip_s > 0 ? bytes_per_s : 0);
  let_go();
  return news;
}

void Link::unleash(bool free) {
  if (free == free_) return;
  free_ = free;
  let_go();
}

// Retries the data that pacing has held back.
void Link::let_go() {
  if (held_until_ == kNever) return;
  held_until_ = kNever;
  data_waiting();
}

bool Link::pull_in_time(OutFrame& frame) {
  const double pace = pace_bytes_per_s();
  if (pace == 0) return pull(frame);
  const Nanos now = monotonic_now();
  if (!budget_.open(pace, now)) {
    held_until_ = budget_.opens_at(pace);
    owner_.keeps_pace(*this, held_until_);
    return false;
  }
  if (!pull(frame)) return false;
  budget_.spend(frame.size());
  return true;
}

Nanos Link::keep_pace(Nanos now) {
  if (stage_ != Stage::up || pacer_.bytes_per_s() == 0) return kNever;
  if (now >= held_until_) let_go();
  return held_until_;
}

bool Link::observe_path(Nanos now) {
  if (stage_ != Stage::up || pacer_.bytes_per_s() == 0) return false;
  pacer_.observe(path(), free_ ? kNever : sending_since_, now);
  if (sending_since_ == kNever) return false;
  if (renewed_at_ == kNever || now - renewed_at_ >= kRenewEvery) {
    renewed_at_ = now;
    for (Slot& slot : slots_) {
      if (slot.connection) slot.connection->renew();
    }
  }
  return true;
}

// Sums the counters of the connections in use. The path's round trip is the shortest that any has
// seen.
PathCounts Link::path() const {
  PathCounts all;
  std::uint32_t counted = 0;
  for (const Slot& slot : slots_) {
    if (!slot.connection || !is_in_use(slot.connection->slot)) continue;
    const PathCounts one = slot.connection->path();
    if (one.least_round_trip_s == 0) continue;
    all.sent_bytes += one.sent_bytes;
    all.resent_bytes += one.resent_bytes;
    all.acked_bytes += one.acked_bytes;
    all.round_trip_s += one.round_trip_s;
    if (counted++ == 0 || one.least_round_trip_s < all.least_round_trip_s) {
      all.least_round_trip_s = one.least_round_trip_s;
    }
  }
  if (counted > 0) all.round_trip_s /= counted;
  return all;
}

// ---- packing payloads ---------------------------------------------------------------------------

bool Link::pull(OutFrame& frame) {
  if (!owner_.pull(*this, frame)) return false;
  pack_payload(frame);
  return true;
}

void Link::pack_payload(OutFrame& frame) {
  if (!packs_ || !peer_unpacks_ || frame.payload.size() < kLeastPacked) return;
  PackingPace& pace = owner_.packing_pace();
  const Nanos begun = monotonic_now();
  const double least = pace.least_saving(begun);
  if (least >= 1) return;
  const std::size_t bytes = frame.payload.size();
  Packed packed = pack(frame.payload, least);
  if (packed.bytes.empty()) return;
  pace.took(bytes, monotonic_now() - begun);
  auto header = parse_header(frame.header);
  check(header.ok(), "Link: a frame of its own does not parse");
  header.value().phase |= kPacked;
  header.value().length = static_cast<std::uint32_t>(packed.bytes.size());
  frame.header = encode_header(header.value());
  tally_.saved_bytes += bytes - packed.bytes.size();
  frame.payload = packed.bytes;
  frame.keep = std::move(packed.memory);
  frame.owned = {};
}

// A packed payload is received into memory of the connection: it has another length than what it is
// placed as.
Destination Link::place(const FrameHeader& header) {
  return is_packed(header) ? Destination{} : owner_.place(*this, header);
}

void Link::displaced(const FrameHeader& header) {
  if (!is_packed(header)) owner_.displaced(*this, header);
}

Status Link::deliver_packed(FrameHeader header, std::span<const std::byte> packed) {
  const auto size = unpacked_size(packed);
  if (!size) return size.error();
  header.phase &= static_cast<std::uint16_t>(~kPacked);
  header.length = static_cast<std::uint32_t>(size.value());
  const Destination destination = owner_.place(*this, header);
  if (over()) return Unit{};
  std::span<std::byte> payload = destination.span;
  if (payload.empty()) {
    unpacked_.resize(size.value());
    payload = unpacked_;
  }
  if (Status status = unpack(packed, payload); !status.ok()) return status;
  return owner_.deliver(*this, header, payload);
}

// ---- replacing lost connections -----------------------------------------------------------------

// Takes the connection out. What was sent on it is kept until the other side has said what it has.
void Link::empty(Slot& slot, LinkEnd reason, const std::string& why) {
  past_retransmitted_ += slot.connection->figures().retransmitted;
  slot.connection->cut();
  slot.log.lost(slot.connection->reclaim());
  spent_.push_back(std::move(slot.connection));
  slot.lost_at = monotonic_now();
  slot.reason = reason;
  slot.why = why;
  if (connections() == 0) {
    all_lost_at_ = slot.lost_at;
  }
}

void Link::lose(std::uint32_t index, LinkEnd reason, const std::string& why) {
  Slot& slot = slots_[index];
  if (!slot.connection->replaceable()) {
    fail(reason, why);
    return;
  }
  empty(slot, reason, why);
  repair_ = owner_.lost(*this, index);
  if (repair_ == Repair::none) {
    fail(reason, why);
  } else if (in_use_) {
    want_flush();
  }
}

// The peer knows best whether it can dial, so it gets the full time while something still lives.
Nanos Link::repair_deadline(const Slot& slot) const {
  const bool only_peer = repair_ == Repair::by_peer && connections() == 0;
  return only_peer ? std::min(all_lost_at_ + timing_.grace, slot.lost_at + timing_.silence)
                   : slot.lost_at + timing_.silence;
}

void Link::describe(std::uint32_t index, Hello& hello) {
  Slot& slot = slots_.at(index);
  hello.flags |= kHelloRepair;
  hello.connection_index = index;
  hello.connections = slots();
  hello.received = slot.log.received();
  hello.attempt = slot.attempts.next();
}

bool Link::make_way(const Hello& hello, Hello& ack) {
  const std::uint32_t index = hello.connection_index;
  if (stage_ != Stage::up || index >= slots_.size() ||
      !slots_[index].attempts.admits(hello.attempt)) {
    return false;
  }
  Slot& slot = slots_[index];
  if (slot.connection && (slot.connection->retired() || !slot.connection->replaceable())) {
    return false;  // it has said BYE, or never was on this way
  }
  ack.attempt = slot.attempts.admit(hello.attempt);
  if (slot.connection) {
    empty(slot, LinkEnd::reset, "the peer gave the connection up");
    if (connections() == 0) {
      repair_ = Repair::by_peer;
    }
  }
  ack.received = slot.log.received();
  return true;
}

void Link::resume(Poller& poller, std::unique_ptr<Connection> connection, const Hello& peer) {
  const std::uint32_t index = peer.connection_index;
  if (stage_ != Stage::up || !is_empty(index)) {
    return;
  }
  Slot& slot = slots_[index];
  slot.attempts.established(peer.attempt);
  if (Status status = slot.log.resume(peer.received); !status.ok()) {
    fail(LinkEnd::protocol, status.error().message);
    return;
  }
  connection->slot = index;
  if (Status status = connection->start(poller, *this); !status.ok()) {
    fail(LinkEnd::reset, status.error().message);
    return;
  }
  connection->last_sent = connection->last_heard = monotonic_now();
  if (unproven_ < kMostUnproven) {
    ++unproven_;
    last_received_ = connection->last_heard;
  }
  slot.connection = std::move(connection);
  all_lost_at_ = kNever;
  ++tally_.repairs;
  queued();
}

void Link::give_up(std::uint32_t index, const std::string& message) {
  if (stage_ != Stage::up || !is_empty(index)) {
    return;
  }
  // The peer may have said why, where it still could.
  for (std::size_t i = 0; i < slots_.size() && stage_ == Stage::up; ++i) {
    if (slots_[i].connection && !slots_[i].connection->retired()) {
      receive_from(*slots_[i].connection);
    }
  }
  if (stage_ == Stage::up) {
    fail(slots_[index].reason, slots_[index].why + "; " + message);
  }
}

}  // namespace atoll_core
