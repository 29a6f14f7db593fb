// The grouped (hierarchical) all-reduce, for members that form sites with fast internal links. The
// vector has as many slices as the smallest site has members. In every site, one member leads each
// slice. A slice is divided into one part per site.
//
//   phase 0  Members send each slice to its leader in their site, which computes the site's sum.
//   phase 1  Leaders send each part of that sum to the leader in the site that owns the part.
//   phase 2  That leader adds the sites' sums and returns the result to the other leaders.
//   phase 3  Leaders distribute the result within their sites.
//
// Each value thus travels between two sites once in each direction, for any number of members. A
// codec applies only between sites. A leader adds its own values first, then those of its site's
// members in descending cyclic order. Sites are added in the same way.

#include <utility>
#include <vector>

#include "atoll/collective/plans/fold.h"
#include "atoll/collective/plans/grid.h"
#include "atoll/collective/plans/operand.h"

namespace atoll_core {

namespace {

// Maps members to sites and to their positions there.
class Sites {
 public:
  Sites(const PlanSetup& setup) : site_of_(setup.members), position_of_(setup.members) {
    std::vector<std::uint32_t> names;
    for (Rank rank = 0; rank < setup.members; ++rank) {
      const std::uint32_t name = setup.sites.empty() ? rank : setup.sites[rank];
      Rank site = 0;
      while (site < names.size() && names[site] != name) ++site;
      if (site == names.size()) {
        names.push_back(name);
        members_.emplace_back();
      }
      site_of_[rank] = site;
      position_of_[rank] = static_cast<Rank>(members_[site].size());
      members_[site].push_back(rank);
    }
    slices_ = static_cast<Rank>(members_[0].size());
    for (const std::vector<Rank>& each : members_) {
      slices_ = std::min(slices_, static_cast<Rank>(each.size()));
    }
  }
  [[nodiscard]] Rank count() const { return static_cast<Rank>(members_.size()); }
  [[nodiscard]] Rank slices() const { return slices_; }
  [[nodiscard]] Rank site(Rank rank) const { return site_of_[rank]; }
  [[nodiscard]] Rank position(Rank rank) const { return position_of_[rank]; }
  [[nodiscard]] const std::vector<Rank>& members(Rank site) const { return members_[site]; }
  [[nodiscard]] Rank leader(Rank site, Rank slice) const { return members_[site][slice]; }
  // Returns the slice that `rank` leads, or slices() if it leads none.
  [[nodiscard]] Rank led_by(Rank rank) const { return std::min(position_of_[rank], slices_); }

 private:
  std::vector<std::vector<Rank>> members_;
  std::vector<Rank> site_of_;
  std::vector<Rank> position_of_;
  Rank slices_ = 0;
};

PlanSetup without_codec(PlanSetup setup) {
  setup.codec = {};
  return setup;
}

class Grouped final : public PlanRun {
 public:
  explicit Grouped(const PlanSetup& setup)
      : setup_(setup),
        sites_(setup),
        own_site_(sites_.site(setup.self)),
        led_slice_(sites_.led_by(setup.self)),
        grid_(bounds(), dtype_bytes(setup.dtype), chunk_bytes()),
        inter_site_grid_(bounds(), dtype_bytes(setup.dtype), chunk_bytes(), setup.codec.id),
        intra_site_(without_codec(setup)),
        inter_site_(setup),
        site_sums_(intra_site_, setup.weights, site_sum_order(), setup.self,
                   is_leader() ? indices_led() : 0),
        totals_(inter_site_, nullptr, total_order(), setup.self, is_leader() ? grid_.stride() : 0),
        finished_(grid_.indices(), 0) {
    totals_.hold();
    results_.resize(totals_chunks());
    for (Rank segment = 0; segment < grid_.segments(); ++segment) {
      remaining_ += grid_.chunks(segment);
    }
  }

  void begin(Outbox& outbox) override {
    for (Rank slice = 0; slice < sites_.slices() && !intra_site_.absent(); ++slice) {
      if (slice == led_slice_) continue;
      for_each_chunk(slice, [&](Rank, std::size_t, const Grid::Range& range) {
        outbox.send(sites_.leader(own_site_, slice), 0, range.offset,
                    static_cast<std::uint32_t>(range.length));
      });
    }
    if (!is_leader()) return;
    for_each_chunk(led_slice_, [&](Rank segment, std::size_t number, const Grid::Range& range) {
      if (site_sums_.begin(led_index(segment, number), cell(range))) {
        on_site_sum(segment, number, outbox);
      }
    });
  }

  Payload payload(Rank to, std::uint16_t phase, std::uint64_t offset) override {
    const Rank slice = phase == 0 ? sites_.led_by(to) : led_slice_;
    const Rank segment = segment_at(slice, offset);
    const std::size_t number = grid_.number_at(segment, offset);
    const std::span<std::byte> sum = cell(grid_.range(segment, number)).sum;
    switch (phase) {
      case 0:
        return intra_site_.own_payload(offset, sum.size());
      case 1:
        return inter_site_.sum_payload(sum, offset, 2);
      case 2:
        if (!inter_site_.coded()) return {sum, nullptr};
        return results_[number].take();
      default:
        return {sum, nullptr};
    }
  }

  std::span<std::byte> place(const ChunkId& chunk) override {
    const std::optional<Location> location = locate(chunk);
    if (!location) return {};
    switch (chunk.phase) {
      case 0:
        return site_sums_.place(led_index(location->segment, location->number), chunk.from,
                                chunk.length);
      case 1:
        return totals_.place(location->number, chunk.from, chunk.length);
      case 2:
        if (inter_site_.coded()) return {};
        [[fallthrough]];
      default:
        return setup_.out.subspan(chunk.offset, chunk.length);
    }
  }

  bool deliver(const ChunkId& chunk, std::span<const std::byte> payload, Outbox& outbox) override {
    const std::optional<Location> location = locate(chunk);
    if (!location) return false;
    const Fold::Cell target = cell(grid_.range(location->segment, location->number));
    switch (chunk.phase) {
      case 0:
        if (site_sums_.deliver(led_index(location->segment, location->number), target, chunk.from,
                               payload)) {
          on_site_sum(location->segment, location->number, outbox);
        }
        return true;
      case 1:
        if (totals_.deliver(location->number, target, chunk.from, payload))
          on_total(location->number, outbox);
        return true;
      case 2:
        inter_site_.put(target.sum, payload);
        distribute(location->segment, location->number, outbox);
        return true;
      default:
        copy_unless_in_place(target.sum, payload);
        finish(location->segment, location->number);
        return true;
    }
  }

  void on_start(Rank from, Outbox& outbox) override {
    if (!is_leader()) return;
    if (setup_.weights->absent(from) && sites_.site(from) == own_site_) {
      for_each_chunk(led_slice_, [&](Rank segment, std::size_t number, const Grid::Range& range) {
        const std::size_t index = led_index(segment, number);
        if (!site_sums_.done(index) && site_sums_.advance(index, cell(range))) {
          on_site_sum(segment, number, outbox);
        }
      });
    }
    if (!inter_site_.needs_all_weights() || !setup_.weights->all_known()) return;
    for (std::size_t number : std::exchange(awaiting_weights_, {})) on_total(number, outbox);
  }

  [[nodiscard]] bool complete() const override { return remaining_ == 0; }
  [[nodiscard]] EncodeReport report() const override { return inter_site_.report(); }

 private:
  struct Location {
    Rank segment = 0;
    std::size_t number = 0;
  };

  // Returns the segments' bounds. Each slice has one segment per site.
  [[nodiscard]] std::vector<std::uint64_t> bounds() const {
    const std::uint64_t elements = setup_.in.size() / dtype_bytes(setup_.dtype);
    const std::uint64_t granule = granule_of(setup_.codec.id);
    const std::vector<std::uint64_t> slices = equal_parts(elements, sites_.slices(), granule);
    std::vector<double> shares(sites_.count(), 1);
    if (setup_.site_weights.size() == sites_.count()) shares = setup_.site_weights;
    std::vector<std::uint64_t> all;
    for (Rank slice = 0; slice < sites_.slices(); ++slice) {
      const std::uint64_t begin = slices[slice];
      for (std::uint64_t bound : weighted_parts(slices[slice + 1] - begin, shares, granule)) {
        all.push_back(begin + bound);
      }
      all.pop_back();  // equals the next slice's first bound
    }
    all.push_back(elements);
    return all;
  }
  [[nodiscard]] std::uint32_t chunk_bytes() const {
    return round_to_blocks(setup_.chunk_bytes, setup_.codec.id);
  }
  [[nodiscard]] bool is_leader() const { return led_slice_ < sites_.slices(); }
  [[nodiscard]] Rank segment_of(Rank slice, Rank site) const {
    return slice * sites_.count() + site;
  }
  [[nodiscard]] Rank own_segment() const { return segment_of(led_slice_, own_site_); }
  [[nodiscard]] std::size_t indices_led() const { return grid_.stride() * sites_.count(); }
  [[nodiscard]] std::size_t led_index(Rank segment, std::size_t number) const {
    return (segment % sites_.count()) * grid_.stride() + number;
  }
  [[nodiscard]] std::size_t totals_chunks() const {
    return is_leader() && inter_site_.coded() ? grid_.chunks(own_segment()) : 0;
  }
  [[nodiscard]] std::vector<Rank> site_sum_order() const {
    const std::vector<Rank>& members = sites_.members(own_site_);
    const auto count = static_cast<Rank>(members.size());
    std::vector<Rank> order;
    for (Rank k = 0; k < count; ++k) {
      order.push_back(members[(sites_.position(setup_.self) + count - k) % count]);
    }
    return order;
  }
  [[nodiscard]] std::vector<Rank> total_order() const {
    std::vector<Rank> order;
    for (Rank k = 1; k < sites_.count() && is_leader(); ++k) {
      order.push_back(sites_.leader((own_site_ + sites_.count() - k) % sites_.count(), led_slice_));
    }
    return order;
  }
  [[nodiscard]] Fold::Cell cell(const Grid::Range& range) const {
    return {setup_.out.subspan(range.offset, range.length), range.offset};
  }
  template <typename Visit>
  void for_each_chunk(Rank slice, Visit visit) {
    for (Rank site = 0; site < sites_.count(); ++site) {
      const Rank segment = segment_of(slice, site);
      for (std::size_t number = 0; number < grid_.chunks(segment); ++number) {
        visit(segment, number, grid_.range(segment, number));
      }
    }
  }
  // Returns the segment of this slice that contains `offset`, or else its last segment.
  [[nodiscard]] Rank segment_at(Rank slice, std::uint64_t offset) const {
    Rank segment = segment_of(slice, 0);
    const Rank last = segment_of(slice, sites_.count() - 1);
    while (segment < last && offset >= grid_.end(segment)) ++segment;
    return segment;
  }

  // Returns the chunk's segment and number if the chunk is expected now.
  [[nodiscard]] std::optional<Location> locate(const ChunkId& chunk) const {
    if (chunk.from == setup_.self || chunk.from >= setup_.members) return std::nullopt;
    const bool same_site = sites_.site(chunk.from) == own_site_;
    const Rank slice = chunk.phase == 3 ? sites_.led_by(chunk.from) : led_slice_;
    const bool expected = chunk.phase == 0   ? same_site && is_leader()
                          : chunk.phase == 3 ? same_site && slice < sites_.slices()
                                             : !same_site && is_leader() && chunk.phase < 3 &&
                                                   sites_.led_by(chunk.from) == led_slice_;
    if (!expected) return std::nullopt;
    const Rank segment = chunk.phase == 1   ? own_segment()
                         : chunk.phase == 2 ? segment_of(led_slice_, sites_.site(chunk.from))
                                            : segment_at(slice, chunk.offset);
    const bool coded = chunk.phase == 1 || chunk.phase == 2;
    const std::optional<std::size_t> number =
        coded ? inter_site_grid_.find(segment, chunk) : grid_.find(segment, chunk);
    if (!number) return std::nullopt;
    switch (chunk.phase) {
      case 0:
        if (!site_sums_.expects(led_index(segment, *number), chunk.from)) return std::nullopt;
        break;
      case 1:
        if (!totals_.expects(*number, chunk.from)) return std::nullopt;
        break;
      case 2:  // the result cannot precede this site's sum
        if (!site_sums_.done(led_index(segment, *number))) return std::nullopt;
        [[fallthrough]];
      default:
        if (finished_[grid_.index(segment, *number)] != 0) return std::nullopt;
    }
    return Location{segment, *number};
  }

  // Forwards the site's sum of a chunk, or starts its total if this site owns the chunk.
  void on_site_sum(Rank segment, std::size_t number, Outbox& outbox) {
    const Grid::Range range = grid_.range(segment, number);
    const Rank site = segment % sites_.count();
    if (site != own_site_) {
      outbox.send(sites_.leader(site, led_slice_), 1, range.offset,
                  inter_site_grid_.wire_bytes(range.length));
    } else if (totals_.resume(number, cell(range))) {
      on_total(number, outbox);
    }
  }
  // Finalizes and distributes a chunk after all sites' sums have been added.
  void on_total(std::size_t number, Outbox& outbox) {
    if (inter_site_.needs_all_weights() && !setup_.weights->all_known()) {
      awaiting_weights_.push_back(number);
      return;
    }
    const Grid::Range range = grid_.range(own_segment(), number);
    const std::span<std::byte> sum = cell(range).sum;
    inter_site_.finish(sum, *setup_.weights);
    if (inter_site_.coded())
      results_[number] = {inter_site_.seal(sum, range.offset), sites_.count() - 1};
    for (Rank k = 1; k < sites_.count(); ++k) {
      outbox.send(sites_.leader((own_site_ + k) % sites_.count(), led_slice_), 2, range.offset,
                  inter_site_grid_.wire_bytes(range.length));
    }
    distribute(own_segment(), number, outbox);
  }
  void distribute(Rank segment, std::size_t number, Outbox& outbox) {
    const Grid::Range range = grid_.range(segment, number);
    for (const Rank member : sites_.members(own_site_)) {
      if (member == setup_.self) continue;
      outbox.send(member, 3, range.offset, static_cast<std::uint32_t>(range.length));
    }
    finish(segment, number);
  }
  void finish(Rank segment, std::size_t number) {
    finished_[grid_.index(segment, number)] = 1;
    --remaining_;
  }

  PlanSetup setup_;
  Sites sites_;
  Rank own_site_;
  Rank led_slice_;
  Grid grid_;
  Grid inter_site_grid_;
  Operand intra_site_;  // never uses the codec
  Operand inter_site_;
  Fold site_sums_;  // phase 0
  Fold totals_;     // phase 1
  std::vector<SharedPayload> results_;
  std::vector<std::size_t> awaiting_weights_;
  std::vector<std::uint8_t> finished_;
  std::size_t remaining_ = 0;
};

}  // namespace

std::unique_ptr<PlanRun> make_grouped(const PlanSetup& setup) {
  return std::make_unique<Grouped>(setup);
}

}  // namespace atoll_core
