#include "atoll/net/tcp_stats.h"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

namespace atoll_core {

TcpStats read_tcp_stats(int fd) {
  tcp_info info{};
  socklen_t length = sizeof(info);
  if (::getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &length) != 0) {
    return {};
  }
  return {static_cast<Nanos>(info.tcpi_rtt) * 1'000, info.tcpi_total_retrans};
}

}  // namespace atoll_core
