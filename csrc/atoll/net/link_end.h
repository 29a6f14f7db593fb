// The reasons why a link ends or fails to come up.
#pragma once

#include <cstdint>

namespace atoll_core {

enum class LinkEnd : std::uint8_t {
  unreachable = 1,  // dialling timed out
  reset = 2,        // a connection closed or failed
  silent = 3,       // nothing was received for `silence`
  protocol = 4,     // the peer violated the wire format
  bye = 5,          // the peer ended it on purpose
  dropped = 6,      // this side ended it on purpose
  died = 7,         // the kernel reported the death of a peer on this host
};

[[nodiscard]] const char* link_end_name(LinkEnd reason);

}  // namespace atoll_core
