// A Stream over a plain TCP socket. Not thread-safe.
#pragma once

#include <utility>

#include "atoll/net/fd.h"
#include "atoll/net/stream.h"

namespace atoll_core {

class SocketStream final : public Stream {
 public:
  explicit SocketStream(Fd socket) : socket_(std::move(socket)) {}
  [[nodiscard]] int fd() const override { return socket_.get(); }
  IoResult read(std::span<const iovec> parts) override;
  IoResult write(std::span<const iovec> parts) override;
  void finish_writing() override;
  Fd release() override { return std::move(socket_); }
  [[nodiscard]] std::string explain(int error) const override;

 private:
  Fd socket_;
};

}  // namespace atoll_core
