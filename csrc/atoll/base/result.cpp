#include "atoll/base/result.h"

#include <cstdio>
#include <cstdlib>

namespace atoll_core {

const char* code_name(Code code) {
  switch (code) {
    case Code::ok:
      return "ok";
    case Code::mismatch:
      return "mismatch";
    case Code::deadline:
      return "deadline";
    case Code::aborted:
      return "aborted";
    case Code::closed:
      return "closed";
    case Code::peer_lost:
      return "peer_lost";
    case Code::not_member:
      return "not_member";
    case Code::invalid:
      return "invalid";
    case Code::protocol:
      return "protocol";
    case Code::io:
      return "io";
    case Code::wrong_op_number:
      return "wrong_revision";  // the released spelling
    case Code::view_changed:
      return "view_changed";
  }
  return "unknown";
}

void check(bool condition, const char* message) {
  if (condition) [[likely]] {
    return;
  }
  std::fprintf(stderr, "atoll: %s\n", message);
  std::abort();
}

}  // namespace atoll_core
