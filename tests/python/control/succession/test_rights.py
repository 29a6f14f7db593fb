"""Checks which tokens give a deputy's certificate, and which calls a leader allows its holder."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime

import grpc
import pytest
from cryptography import x509
from elections import CHARTER, record_of

from atoll.control.membership.coordinator import CoordinatorMachine
from atoll.control.membership.events import CoordinatorOptions
from atoll.control.pb import control_pb2 as pb
from atoll.control.rpc.registrar import Registrar
from atoll.control.rpc.server_options import Deputyship
from atoll.control.succession.office import Office
from atoll.control.succession.store import SuccessionStore
from atoll.control.trust.authority import new_request
from atoll.control.trust.enrollment import Enrollment
from atoll.control.trust.identity import DEPUTY_FOLDER, Identity
from atoll_launcher.islands.starting.embedded import (
    EmbeddedCoordinator,
    authority_options,
    run_embedded,
)
from atoll_launcher.trust.certs import issue_island, make_authority, make_token
from atoll_launcher.watch.observer import open_stub
from testbed.threads.harness import async_test

CALLS = {
    "Status": pb.StatusRequest(),
    "Poll": [pb.StatusRequest()],
    "Consult": [pb.DeputyNote()],
    "Show": pb.ShowRequest(path="/sd"),
    "Logs": pb.LogsRequest(island="a"),
    "Drain": pb.DrainRequest(island="a"),
    "Kill": pb.KillRequest(island="a"),
    "Steer": pb.SteerRequest(),
    "Revoke": pb.RevokeRequest(),
    "TakeOver": pb.TakeOverRequest(),
    "Stop": pb.StopRequest(),
}
_REFUSALS = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNIMPLEMENTED)


@pytest.fixture
def certs(tmp_path):
    make_authority("reef", tmp_path, days=2)
    issue_island(tmp_path, "palm", None, days=1, deputy=True)
    return tmp_path


@pytest.mark.parametrize(
    ("island", "options", "is_given"),
    [
        ("palm", {}, True),
        ("palm", {"no_deputy": True}, False),
        ("", {}, False),
        ("palm", {"machines": 2}, False),
        ("palm", {"follower": True}, False),
    ],
)
def test_only_a_token_for_one_named_island_gives_a_deputy(certs, island, options, is_given):
    trust, now = authority_options(certs), datetime.now(UTC)
    machine = CoordinatorMachine(CoordinatorOptions(job="reef"), secret=b"s" * 32)
    registrar = Registrar("reef", trust["remembered"], lambda: machine)
    asked = Enrollment(
        token=make_token(certs, "coral:7000", island, "15m", **options),
        island="" if "machines" in options else "palm",
        request=new_request("palm")[1],
        deputy_request=new_request("palm")[1],
    )
    _, pem, _ = registrar.enroll(asked, trust["authority"], connected=(), now=now, now_s=0.0)
    assert bool(pem) == is_given
    if is_given:
        registrar.revoke("palm", now.timestamp() + 1)
        assert registrar.is_void(x509.load_pem_x509_certificate(pem))


async def allowed_calls(certs, folder, *, has_deputies):
    def deputyship(own):
        record = record_of("a")
        office = Office(record.seats[0], record, trust["remembered"])
        store = SuccessionStore(office, own, None, CHARTER)
        return Deputyship(store=store, host="127.0.0.1", is_advertised=True, given=())

    trust, allowed = authority_options(certs), set(CALLS)
    wanted = EmbeddedCoordinator(
        job="reef", min_islands=1, trust=trust, deputyship=deputyship if has_deputies else None
    )
    async with (
        run_embedded(wanted) as leader,
        open_stub(leader.address, Identity.in_folder(folder)) as stub,
    ):
        for name, request in CALLS.items():
            call = getattr(stub, name)(request)
            with contextlib.suppress(grpc.aio.AioRpcError):
                await (call.read() if hasattr(call, "read") else call)
            if call.done() and await call.code() in _REFUSALS:
                allowed.remove(name)
    return allowed


@pytest.mark.parametrize(
    ("folder", "has_deputies", "calls"),
    [
        (DEPUTY_FOLDER, True, {"Status", "Poll", "Consult", "Show", "Stop"}),
        ("", True, {"Status", "Poll"}),
        (DEPUTY_FOLDER, False, set()),
    ],
)
@async_test
async def test_a_deputy_may_look_copy_and_stop(certs, folder, has_deputies, calls):
    assert await allowed_calls(certs, certs / "palm" / folder, has_deputies=has_deputies) == calls
