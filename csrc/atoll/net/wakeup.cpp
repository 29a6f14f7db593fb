#include "atoll/net/wakeup.h"

#include <sys/eventfd.h>

#include <cerrno>
#include <cstdint>
#include <cstring>

namespace atoll_core {

Result<Wakeup> Wakeup::create() {
  Fd fd(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  if (!fd.valid()) {
    const int reason = errno;
    return Error{Code::io, reason, std::string("cannot create an eventfd: ") + strerror(reason)};
  }
  return Wakeup(std::move(fd));
}

void Wakeup::notify() const {
  const std::uint64_t one = 1;
  // EAGAIN means that the counter is full, so the descriptor is already readable.
  const ssize_t written = ::write(fd_.get(), &one, sizeof one);
  check(written == sizeof one || errno == EAGAIN, "Wakeup::notify: the eventfd is broken");
}

void Wakeup::clear() const {
  std::uint64_t count = 0;
  const ssize_t got = ::read(fd_.get(), &count, sizeof count);
  check(got == sizeof count || errno == EAGAIN, "Wakeup::clear: the eventfd is broken");
}

}  // namespace atoll_core
