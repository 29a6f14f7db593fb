"""Learns how the job stands once the local islands have ended, and sums up their run."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from atoll.control.monitoring.phrases import time_tag
from atoll_launcher import exit_codes
from atoll_launcher.islands.processes.exits import Exit
from atoll_launcher.islands.processes.saves import Saves
from atoll_launcher.islands.reporting.history import History
from atoll_launcher.islands.resuming.standing import (
    Elsewhere,
    Standing,
    elsewhere_of,
    other_members,
    standing_of,
)
from atoll_launcher.islands.resuming.stored import (
    Stored,
    fail_if_diverged,
    fail_if_unfinished,
    sum_up,
)
from atoll_launcher.islands.running.coordinator_news import CoordinatorNews
from atoll_launcher.islands.running.stopping import Stopping
from atoll_launcher.islands.starting.embedded import HOST_ENDED, is_shutdown
from atoll_launcher.islands.starting.job_plan import JobPlan
from atoll_launcher.islands.supervision import supervisor_events as sv
from atoll_launcher.islands.supervision.supervisor import IslandRecord, IslandState

# The launcher waits this long for the last events of islands that have ended.
DRAIN_S = 1.0
# And this long for other launchers' islands that are ending too.
OTHERS_S = 2.0


class Ending:
    """The end of a launcher's run: `settle`, then `sum_up`. `islands` are the supervisor's."""

    def __init__(
        self,
        plan: JobPlan,
        islands: Mapping[str, IslandRecord],
        *,
        news: CoordinatorNews,
        history: History,
        stopping: Stopping,
        saves: Saves,
    ) -> None:
        self._plan, self._islands, self._news, self._observer = plan, islands, news, news.observer
        self._history, self._stopping, self._saves = history, stopping, saves
        self._loop = asyncio.get_running_loop()
        self._has_stopped_others = False

    async def settle(self) -> None:
        """Waits for the coordinator's last news."""
        await self._wait_for_departures()
        await self._outlast_others()
        await self._observer.catch_up()

    def sum_up(self, outcome: sv.Finish) -> tuple[sv.Finish, Stored, Exit | None]:
        """Returns the final outcome, what the islands left behind, and the failure to show."""
        outcome, stored = sum_up(
            self._counting_all(outcome),
            self._saves.newest,
            self._saves.statuses,
            self._last_holders(),
            self._standing(),
        )
        stored = replace(stored, earlier=tuple(self._saves.earlier))
        outcome = fail_if_unfinished(
            outcome, stored.standing, has_stopped_others=self._has_stopped_others
        )
        verdict = self._observer.verdict
        if verdict and (text := verdict.left_out):
            outcome = replace(outcome, message=f"{outcome.message}; {text[0].lower()}{text[1:]}")
        # If the islands have only left, the job goes on elsewhere or later, and may yet roll back.
        if verdict and self._has_finished:
            outcome, stored = fail_if_diverged(outcome, verdict.divergence, stored)
        exits = self._history.exits | {
            name: one
            for name, one in self._history.misfits.items()
            if self._islands[name].is_misfit
        }
        unrecovered = next(iter(self._history.failures.values()), None)
        return outcome, stored, exits.get(outcome.shown) if outcome.code else unrecovered

    def is_finished(self, outcome: sv.Finish, standing: Standing) -> bool:
        """Returns whether the script has trained to its end, here or elsewhere."""
        if self._stopping.is_leaving or outcome.code in exit_codes.BY_SIGNAL:
            return False
        if standing.is_complete and outcome.code != exit_codes.WORKER_FAILED:
            return True
        has_left = any(one.is_leaving for one in self._saves.statuses)
        return self._has_finished and outcome.code in exit_codes.TRAINED and not has_left

    def for_scheduler(self, outcome: sv.Finish, *, is_over: bool) -> sv.Finish:
        """Returns the outcome of a launcher that is started again unless it exits with 0."""
        if is_over and outcome.code in (exit_codes.BELOW_MINIMUM, exit_codes.WORKER_FAILED):
            return replace(outcome, code=exit_codes.OK)  # Others have completed or stopped the job.
        if self._stopping.is_leaving and outcome.code in (exit_codes.OK, exit_codes.NOT_STORED):
            message = f"{outcome.message}; the job is not finished, so start this command again"
            return replace(outcome, code=exit_codes.PREEMPTED, message=message)
        return outcome

    def is_for_good(self, outcome: sv.Finish) -> bool:
        """Returns whether an unfinished run has ended in a way that no reboot should undo."""
        if self.is_stopped_for_good:
            return True
        is_removed = all(one.state is IslandState.LEFT for one in self._islands.values())
        has_failed = outcome.code in (exit_codes.BELOW_MINIMUM, exit_codes.WORKER_FAILED)
        is_final = is_removed or self.is_revoked or (has_failed and self._plan.hosts)
        return is_final and not self._stopping.is_leaving

    @property
    def is_stopped_for_good(self) -> bool:
        """Whether an operator has stopped the job, and not a shutdown."""
        return bool(message := self._stopping.stop_message) and not is_shutdown(message)

    @property
    def is_revoked(self) -> bool:
        """Whether the coordinator is silent only because it refuses this launcher's certificate."""
        islands = self._islands.values()
        return any(one.state is IslandState.REFUSED and "revoked" in one.why for one in islands)

    def departures(self) -> dict[str, str]:
        """Returns a description of how each island left."""
        departures = dict(self._observer.departures)
        for name, last in self._history.last_exits.items():
            failed = last.exit.cause if last.exit.code or last.exit.signal else ""
            why = self._islands[name].why or failed or "finished"
            departures[name] = f"ended at {time_tag(last.unix_s)}: {why}"
        return departures

    @property
    def _has_finished(self) -> bool:
        return any(one.state is IslandState.FINISHED for one in self._islands.values())

    async def _wait_for_departures(self) -> None:
        """Waits up to `DRAIN_S` until the coordinator knows that the local islands have left."""
        deadline_s = self._loop.time() + DRAIN_S
        while self._loop.time() < deadline_s:
            if await self._observer.refresh() is None:
                return
            if not self._news.present & self._islands.keys():
                return
            await asyncio.sleep(0.05)

    async def _outlast_others(self) -> None:
        """Waits for the other launchers' islands that end with these, to learn the job's last
        round. The end of a hosting launcher may stop some in their training."""
        stopping = self._stopping
        if self._plan.hosts and any(self._others().values()) and not stopping.is_job_stopped:
            self._has_stopped_others = stopping.had_sigterm or bool(stopping.reason)
            stopping.is_job_stopped = True
            await self._observer.stop_job(HOST_ENDED)
        deadline_s = self._loop.time() + OTHERS_S
        while (others := self._others()) and (stopping.is_job_stopped or not any(others.values())):
            if self._loop.time() > deadline_s or await self._observer.refresh() is None:
                break
            await asyncio.sleep(0.05)

    def _others(self) -> dict[str, bool]:
        status = self._observer.last_status
        return {} if status is None else other_members(status, self._islands.keys())

    def _counting_all(self, outcome: sv.Finish) -> sv.Finish:
        """Adds the other launchers' islands to the supervisor's count of those that finished."""
        status, islands = self._observer.last_status, self._islands
        if status is None:
            return outcome
        own = sum(one.state is IslandState.FINISHED for one in islands.values()), len(islands)
        whole = elsewhere_of(status, islands.keys()).tally(*own)
        return replace(outcome, message=outcome.message.replace(Elsewhere().tally(*own), whole))

    def _standing(self) -> Standing:
        status, stopping = self._observer.last_status, self._stopping
        if status is None:
            return Standing()
        return standing_of(
            status,
            self._islands.keys(),
            held=max([self._saves.stored_round, *(one.round for one in self._saves.statuses)]),
            is_answered=self._observer.is_answered or self.is_revoked,
            is_stopped=stopping.is_job_stopped or bool(self._plan.hosts and stopping.reason),
            has_finished=self._has_finished,
        )

    def _last_holders(self) -> list[str]:
        """Returns the islands that exited with 0, or else those that no operator has removed."""
        exits, islands = self._history.last_exits.items(), self._islands.items()
        clean = [name for name, last in exits if not last.exit.code and not last.exit.signal]
        return clean or [name for name, one in islands if one.state is not IslandState.LEFT]
