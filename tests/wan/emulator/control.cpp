#include "control.h"

#include <cmath>
#include <functional>
#include <optional>
#include <sstream>
#include <vector>

namespace wan {

namespace {

struct CommandError {
  std::string what;
};
using Words = std::vector<std::string>;

struct Range {
  double min = 0;
  double max = 0;
  const char* unit = "";
};
constexpr Range kRate{1e-3, 1e5, "Mbit/s"};
constexpr Range kQueue{1, 1e4, "ms"};
constexpr Range kTime{0, 6e4, "ms"};
constexpr Range kLoss{0, 1, "of all packets"};

std::string format_number(double value) {
  std::ostringstream text;
  text << value;
  return text.str();
}

double parse_number(const std::string& key, const std::string& word, const Range& range) {
  double value = NAN;
  std::istringstream text(word);
  text >> value;
  if (text.fail() || !text.eof() || !(value >= range.min && value <= range.max)) {
    throw CommandError{key + " " + word + " is not between " + format_number(range.min) + " and " +
                       format_number(range.max) + " " + range.unit};
  }
  return value;
}

Nanos parse_time(const std::string& key, const std::string& word, const Range& range) {
  return static_cast<Nanos>(parse_number(key, word, range) * static_cast<double>(kMillisecond));
}

std::vector<Host> parse_hosts(const std::string& word, const Network& network) {
  std::vector<Host> hosts;
  if (word == "*") {
    for (Host host = 0; host < network.hosts(); ++host) hosts.push_back(host);
    return hosts;
  }
  const bool digits =
      !word.empty() && word.size() <= 4 && word.find_first_not_of("0123456789") == word.npos;
  if (!digits || std::stoul(word) >= network.hosts()) {
    throw CommandError{"there is no host " + word + "; hosts are 0 to " +
                       std::to_string(network.hosts() - 1) + ", or *"};
  }
  return {static_cast<Host>(std::stoul(word))};
}

using Change = std::function<void()>;
using Changes = std::vector<Change>;

Change parse_line_setting(Line& line, const std::string& key, const std::string& word) {
  if (key == "up") {
    return [&line, value = parse_number(key, word, kRate) * 1e6] { line.up_bits_per_s = value; };
  }
  if (key == "down") {
    return [&line, value = parse_number(key, word, kRate) * 1e6] { line.down_bits_per_s = value; };
  }
  if (key == "queue") {
    return [&line, value = parse_time(key, word, kQueue)] { line.queue = value; };
  }
  throw CommandError{"a host has no '" + key + "'; it has up, down and queue"};
}

Change parse_path_setting(Path& path, const std::string& key, const std::string& word) {
  if (key == "delay") {
    return [&path, value = parse_time(key, word, kTime)] { path.delay = value; };
  }
  if (key == "jitter") {
    return [&path, value = parse_time(key, word, kTime)] { path.jitter = value; };
  }
  if (key == "loss") return [&path, value = parse_number(key, word, kLoss)] { path.loss = value; };
  if (key == "rate") {
    const double value = word == "0" ? 0 : parse_number(key, word, kRate) * 1e6;
    return [&path, value] { path.bits_per_s = value; };
  }
  throw CommandError{"a link has no '" + key + "'; it has delay, jitter, loss and rate"};
}

void check_pairs(const Words& words, std::size_t names) {
  if (words.size() < names + 2 || (words.size() - names) % 2 != 0) {
    throw CommandError{"'" + words[0] + "' takes " + std::to_string(names - 1) +
                       (names == 2 ? " host" : " hosts") + " and then names with their values"};
  }
}

std::vector<Path*> parse_paths(const Words& words, Network& network, bool both_ways) {
  if (words.size() < 3) throw CommandError{"'" + words[0] + "' takes two hosts"};
  std::vector<Path*> paths;
  for (const Host from : parse_hosts(words[1], network)) {
    for (const Host to : parse_hosts(words[2], network)) {
      if (from == to) continue;
      paths.push_back(&network.path(from, to));
      if (both_ways) paths.push_back(&network.path(to, from));
    }
  }
  if (paths.empty()) throw CommandError{"a host has no link to itself"};
  return paths;
}

Changes parse_changes(const Words& words, Network& network) {
  const std::string& verb = words[0];
  Changes changes;
  if (verb == "host") {
    check_pairs(words, 2);
    for (const Host host : parse_hosts(words[1], network)) {
      for (std::size_t i = 2; i < words.size(); i += 2) {
        changes.push_back(parse_line_setting(network.line(host), words[i], words[i + 1]));
      }
    }
  } else if (verb == "link" || verb == "path") {
    check_pairs(words, 3);
    for (Path* path : parse_paths(words, network, verb == "link")) {
      for (std::size_t i = 3; i < words.size(); i += 2) {
        changes.push_back(parse_path_setting(*path, words[i], words[i + 1]));
      }
    }
  } else if (verb == "cut" || verb == "heal") {
    if (words.size() != 3) throw CommandError{"'" + verb + "' takes two hosts"};
    for (Path* path : parse_paths(words, network, true)) {
      changes.push_back([path, cut = verb == "cut"] { path->cut = cut; });
    }
  } else if (verb == "isolate" || verb == "rejoin") {
    if (words.size() != 2) throw CommandError{"'" + verb + "' takes one host"};
    for (const Host host : parse_hosts(words[1], network)) {
      changes.push_back(
          [&line = network.line(host), isolated = verb == "isolate"] { line.isolated = isolated; });
    }
  } else {
    throw CommandError{
        "no command '" + verb +
        "'; there are host, link, path, cut, heal, isolate, rejoin, mark and report"};
  }
  return changes;
}

}  // namespace

std::string report(const Network& network, const Lateness& lateness) {
  std::ostringstream text;
  text << "{\"packets\": " << lateness.count()
       << ", \"late_p50_us\": " << lateness.percentile_micros(50)
       << ", \"late_p99_us\": " << lateness.percentile_micros(99)
       << ", \"late_most_us\": " << lateness.max_micros()
       << ", \"void\": " << (lateness.is_void() ? "true" : "false") << ", \"hosts\": [";
  for (Host host = 0; host < network.hosts(); ++host) {
    const HostCounters& counters = network.counters(host);
    text << (host == 0 ? "" : ", ") << "{\"sent_bytes\": " << counters.sent_bytes
         << ", \"delivered_bytes\": " << counters.delivered_bytes
         << ", \"dropped_full\": " << counters.dropped_full
         << ", \"dropped_lost\": " << counters.dropped_lost
         << ", \"dropped_cut\": " << counters.dropped_cut << "}";
  }
  text << "]}";
  return text.str();
}

std::string run_command(const std::string& line, Network& network, Lateness& lateness) {
  Words words;
  std::istringstream text(line);
  for (std::string word; text >> word;) words.push_back(word);
  if (words.empty()) return "error: an empty line";
  if (words.size() == 1 && words[0] == "report") return report(network, lateness);
  if (words.size() == 1 && words[0] == "mark") {
    lateness.reset();
    network.reset_counters();
    return "ok";
  }
  try {
    // Parse the whole line before applying any change.
    for (const Change& change : parse_changes(words, network)) change();
  } catch (const CommandError& error) {
    return "error: " + error.what;
  }
  return "ok";
}

}  // namespace wan
