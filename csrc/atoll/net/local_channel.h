// The resources of a shared-memory link, which its handshake passes to a ShmConnection.
#pragma once

#include "atoll/net/fd.h"
#include "atoll/net/shm_memory.h"

namespace atoll_core {

struct LocalChannel {
  Fd socket;         // a Unix socket, kept only to detect that the peer is gone
  ShmMemory memory;  // created by the dialer
  Fd own_bell;       // the eventfd that wakes this side
  Fd peer_bell;      // the eventfd that wakes the peer
  bool dialled = false;
};

}  // namespace atoll_core
