// Asynchronous DNS lookup, which keeps the reactor from blocking. Thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "atoll/base/result.h"
#include "atoll/net/socket.h"

namespace atoll_core {

using LookUpDone = std::function<void(Result<std::vector<Address>>)>;

// Resolves the host on a new thread and calls `done` there. The thread is detached, because
// getaddrinfo may take many seconds and cannot be interrupted, so `done` must own everything it
// uses.
void look_up_detached(std::string host, std::uint16_t port, LookUpDone done);

}  // namespace atoll_core
