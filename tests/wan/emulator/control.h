// The emulator's commands, one per line. They are the only way to configure a network. No I/O.
//
//   host I up MBIT down MBIT queue MS
//       Sets any of the three. MBIT is 0.001 to 100000, and MS 1 to 10000.
//   link I J delay MS jitter MS loss P rate MBIT
//       Sets both directions. MS is one-way, 0 to 60000; P is 0 to 1; rate 0 means no limit.
//   path I J ...          Like link, but only from I to J.
//   cut I J, heal I J     Blocks or restores traffic between I and J.
//   isolate I, rejoin I   Blocks or restores all traffic of I.
//   mark                  Resets the counters of lateness, bytes and drops.
//   report                Returns the counters as one line of JSON.
//
// I and J are host numbers from 0, or * for all hosts.
#pragma once

#include <string>

#include "lateness.h"
#include "network.h"

namespace wan {

// Runs a command and returns "ok", the report, or "error: " and a message. An error changes
// nothing.
[[nodiscard]] std::string run_command(const std::string& line, Network& network,
                                      Lateness& lateness);
[[nodiscard]] std::string report(const Network& network, const Lateness& lateness);

}  // namespace wan
