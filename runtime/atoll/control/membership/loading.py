"""Lets the waits for an island that is starting last while its script loads the model.

That script is not connected yet, so its launcher reports the progress. Each report begins these
waits anew:

    for the rest of the island's processes                `islands`
    for an island that may have a newer state             `newest_state`
    for an island that restarts with more shard groups    `regrouping`
"""

from __future__ import annotations

from atoll.control.membership.state import State


def prolong_waits(state: State, names: frozenset[str]) -> bool:
    """Takes the islands that have just made progress. Returns whether any is awaited."""
    job, forming = state.job, state.forming
    begun = [state.islands[name] for name in names if name in state.islands]
    incomplete = [island for island in begun if not island.complete]
    for island in incomplete:
        island.since_s = state.now_s
    if may_be_newer := job.wait is not None and not names.isdisjoint(job.wait.islands):
        job.wait_since_s = state.now_s
    restarts = job.regrouped is not None and not names.isdisjoint(job.regrouped.islands)
    if restarts and forming.since_s is not None:
        forming.since_s = state.now_s
    return bool(incomplete) or may_be_newer or restarts
