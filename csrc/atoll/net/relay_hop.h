// The client side of the relay protocol (relay.h): the greetings that ask a relay to forward a
// connection.
#pragma once

#include "atoll/base/ids.h"
#include "atoll/net/handshake.h"

namespace atoll_core {

// The relay that a connection goes through, and the first bytes to send to it.
struct RelayHop {
  PeerId relay;
  GreetingBytes preamble{};  // RELAY_ASK or RELAY_ANSWER
};

// Authorizes a relay to connect one pair of peers. It is derived from the job's secret.
using Ticket = Secret;

// Encodes a request for a connection to `target`.
[[nodiscard]] inline GreetingBytes encode_relay_ask(const PeerId& self, const PeerId& target,
                                                    const Ticket& ticket) {
  Hello ask;
  ask.sender = self;
  ask.receiver = target;
  ask.secret = ticket;
  return encode_greeting(FrameType::relay_ask, ask);
}

// Encodes the answer to a call that the relay made on behalf of `asker`.
[[nodiscard]] inline GreetingBytes encode_relay_answer(const PeerId& self, const PeerId& asker,
                                                       const Nonce& call) {
  Hello answer;
  answer.sender = self;
  answer.receiver = asker;
  answer.nonce = call;
  return encode_greeting(FrameType::relay_answer, answer);
}

}  // namespace atoll_core
