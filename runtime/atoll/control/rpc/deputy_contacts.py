"""Asks the job's other coordinators for their records.

A standby keeps one call open at the leader, which answers with each new record. That call also asks
for a seat, and shows that the deputy lives. A standby without a leader asks all whom it knows. The
leader asks its silent deputies, since one of them may have taken over.

Thread: the coordinator's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence

from atoll.control.pb import control_pb2 as pb
from atoll.control.pb.control_pb2_grpc import CoordinatorStub
from atoll.control.rpc.channel import open_channel
from atoll.control.rpc.dialogue import Dialogue
from atoll.control.succession.office import Office
from atoll.control.succession.record import Record
from atoll.control.trust.identity import Identity

logger = logging.getLogger(__name__)

CALL_S = 5.0
ASK_S = 0.3
"""The pause before a standby asks a coordinator again that does not lead."""
LEADER_ASKS_S = 3.0


async def consult(address: str, identity: Identity | None) -> pb.DeputyNews | None:
    """Returns the answer of the coordinator at `address` with its record, or None without one."""
    async with open_channel(address, identity) as channel:
        with contextlib.closing(Dialogue(CoordinatorStub(channel).Consult)) as dialogue:
            news: pb.DeputyNews | None = await dialogue.ask(pb.DeputyNote(), CALL_S)
            return news


class Contacts:
    """Keeps `office` up to date while `run` runs."""

    def __init__(
        self,
        office: Office,
        identity: Identity | None,
        *,
        given: Callable[[], Sequence[str]],
        port: int,
        advertised: str,
    ) -> None:
        """`given` returns addresses beside those in the record. This coordinator listens on `port`,
        and others should dial the host `advertised`, unless that is empty."""
        self._office, self._identity = office, identity
        self._given, self._port, self._advertised = given, port, advertised

    async def run(self) -> None:
        """Asks until cancelled."""
        asking: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                asking = {address: task for address, task in asking.items() if not task.done()}
                for address in self._wanted() - asking.keys():
                    asking[address] = tasks.create_task(self._keep_asking(address))
                await self._office.changed(ASK_S)

    def _wanted(self) -> set[str]:
        office = self._office
        if office.is_led:
            return {office.way}
        heard = office.heard() if office.leads else set()
        others = [seat for seat in office.record.seats if seat.id not in {office.seat.id, *heard}]
        given = () if office.leads else self._given()
        return {*(seat.address for seat in others), *office.tips, *given}

    async def _keep_asking(self, address: str) -> None:
        """Asks one coordinator for as long as that is wanted and its connection lasts."""
        async with open_channel(address, self._identity) as channel:
            with contextlib.closing(Dialogue(CoordinatorStub(channel).Consult)) as dialogue:
                is_connected = True
                while is_connected and address in self._wanted():
                    is_connected = await self._ask(address, dialogue)

    async def _ask(self, address: str, dialogue: Dialogue) -> bool:
        """Asks once, and pauses unless the leader has answered. Returns whether anybody has."""
        office = self._office
        news = await dialogue.ask(self._note(address), CALL_S)
        if news is not None:
            self._take(address, news)
        if news is None or not (office.is_led and address == office.way):
            office.tips.discard(address)
            await asyncio.sleep(LEADER_ASKS_S if office.leads else ASK_S)
        return news is not None

    def _note(self, address: str) -> pb.DeputyNote:
        office, record, seat = self._office, self._office.record, self._office.seat
        request = pb.SeatRequest(
            islands=seat.islands,
            advertised=self._advertised,
            store=seat.store,
            signs=seat.signs,
            dialled=address,
        )
        return pb.DeputyNote(
            lineage=record.lineage,
            term=record.term,
            leader=record.leader,
            serial=record.serial,
            sender=seat.id,
            port=self._port,
            waits=office.is_led and address == office.way,
            seat=request if office.is_willing and office.is_ready else None,
        )

    def _take(self, address: str, news: pb.DeputyNews) -> None:
        office = self._office
        if news.lineage != office.record.lineage:
            return
        try:
            if news.record:
                office.adopt(Record.from_bytes(news.record))
        except ValueError as error:
            logger.warning("the record of the coordinator at %s is unreadable: %s", address, error)
            return
        office.history = news.history or office.history
        is_leader = news.leads and news.sender == office.record.leader != office.seat.id
        if is_leader and (address == office.way or not office.is_led):
            office.hear_leader(address)
            office.refusal = news.refusal
            if (seat := office.record.seat(office.seat.id)) is not None:
                office.move_to(seat.address)
