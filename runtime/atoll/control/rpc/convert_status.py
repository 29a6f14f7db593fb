"""Encodes the job's status and its events for operators.

Thread: any; pure functions.
"""

from __future__ import annotations

from atoll.control.membership import events
from atoll.control.pb import control_pb2 as pb
from atoll.control.rpc import fields


def status_to_pb(status: events.JobStatus, *, uptime_s: float, now_s: float) -> pb.StatusReply:
    """Encodes the reply to a Status call."""
    unlinked = {(pair.one.id, pair.other.id) for pair in status.unlinked}
    peers = [
        fields.encode(
            pb.PeerStatus,
            peer,
            info=fields.pb_info(peer.info),
            report=peer.report and fields.encode(pb.Report, peer.report, exchanges_s=()),
        )
        for peer in status.peers
    ]
    return pb.StatusReply(
        job=status.job,
        epoch=status.epoch,
        members=list(status.members),
        peers=peers,
        round=status.round,
        loss=status.loss,
        parity_failures=status.parity_failures,
        uptime_s=uptime_s,
        min_islands=status.min_islands,
        seen_islands=list(status.islands),
        removed=status.removed,
        shards=status.shards,
        relayed=[fields.pb_relayed(r) for r in status.relayed if (r.one, r.other) not in unlinked],
        departed=[
            pb.Departed(
                island=island,
                reason=fields.DEPARTURES[end.reason],
                message=end.message[: fields.MAX_TEXT],
                ago_s=max(0.0, now_s - end.at_s),
            )
            for island, end in status.departed.items()
        ],
    )


def job_event_to_pb(event: events.JobEvent, unix_minus_machine_s: float) -> pb.JobEvent:
    """Encodes an event for a Watch call, converting its monotonic time to Unix time."""
    return fields.encode(
        pb.JobEvent,
        event,
        time_s=event.at_s + unix_minus_machine_s,
        peer_id=event.peer,
        message=event.message[: fields.MAX_TEXT],
        reason=fields.DEPARTURES[event.departure] if event.departure else pb.DEPARTURE_UNSPECIFIED,
    )
