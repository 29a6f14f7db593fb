"""Machines lose power, and the same commands are run again. The coordinator has no store."""

from __future__ import annotations

import contextlib
import signal

import pytest
from ending_jobs import FOREVER, Run

from atoll.storage.checkpoint import catalog
from testbed.network.ports import free_port
from testbed.processes.launched import atoll, cut_power, until
from testbed.suite.variants import full

pytestmark = pytest.mark.processes

STEP = "time.sleep(0.02 if os.path.exists('../fast') else 0.25)"


class Sites:
    """palm hosts the job, and reef joins it. Each saves to the default folder on its own disk."""

    def __init__(self, folder, stack):
        self.folder, self.address = folder, f"127.0.0.1:{free_port()}"
        self._stack, self._boots = stack, 0
        (folder / "fast").touch()

    def boot(self, site):
        self._boots += 1
        flags = f"--{'listen' if site == 'palm' else 'join'}={self.address} --end-file=ended"
        options = {"name": f"boot-{self._boots}", "CHECKPOINT_EVERY": 5, "step": STEP}
        options["start"] = "while os.path.exists('broken'): time.sleep(0.1)"
        run = Run(self.folder / site, "DiLoCo", FOREVER, flags, **options)
        self._stack.callback(cut_power, run)
        return run

    def stored(self, site):
        found = catalog.survey(str(self.folder / site / "checkpoints"))
        return max((one.key[0] for one in found if one.is_sound), default=0)

    def says(self, words):
        return until(
            lambda: words in (said := atoll("status", self.address).stdout) and said, words
        )

    def together(self):
        palm = self.boot("palm")
        palm.until(lambda: palm.round)
        reef = self.boot("reef")
        reef.until(
            lambda: self.stored("reef") and (palm.folder / "checkpoints/.other-sites").exists()
        )
        return palm, reef

    def with_reef_ahead(self):
        """Returns the round that reef has stored, long after palm's island has died."""
        palm, reef = self.together()
        (palm.folder / "broken").touch()
        palm.kill_island("island-0")
        reef.until(lambda: self.stored("reef") > self.stored("palm") + 60)
        cut_power(palm, reef)
        (palm.folder / "broken").unlink()
        (self.folder / "fast").unlink()
        return self.stored("reef")


@pytest.fixture
def sites(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Sites(tmp_path, stack)


def first_round(run):
    return run.until(lambda: run.notes("began"))[0]["round"]


@pytest.mark.full
def test_a_stale_host_waits_for_the_newer_site_and_a_stopped_job_stays_down(sites):
    newest = sites.with_reef_ahead()
    palm = sites.boot("palm")
    assert "--anyway" in sites.says("Waiting for island-1, which has stored round")
    assert "continuing the unfinished run" in palm.log()
    assert not palm.notes("began")
    reef = sites.boot("reef")
    assert (first_round(palm), first_round(reef)) == (newest, newest)

    palm.until(lambda: palm.round and reef.round)
    assert atoll("stop", sites.address).returncode == 0
    last, _ = palm.ends(5)
    reef.ends(5)
    for site in ("reef", "palm"):
        again = sites.boot(site)
        assert (again.process.wait(60), again.events("started")) == (0, [])
    (palm.folder / "ended").unlink()
    assert first_round(sites.boot("palm")) == last  # After a stop, nobody is ahead.


@pytest.mark.parametrize("how", [signal.SIGKILL, full(signal.SIGTERM)])
def test_the_host_reboots_alone_and_no_round_is_undone(sites, how):
    palm, reef = sites.together()
    reef.until(lambda: reef.round % 5 == 3)
    (sites.folder / "fast").unlink()
    if how == signal.SIGKILL:
        cut_power(palm)
    else:
        palm.process.terminate()
        palm.process.wait(60)  # The other site's deputy leads from here on.
    reached, palm = reef.round, sites.boot("palm")
    assert first_round(palm) >= reached
    reef.until(lambda: reef.round > reached + 1)
    assert not list(sites.folder.glob("*/ended"))


@pytest.mark.full
@pytest.mark.parametrize("decision", ["resume", full("rollback")])
def test_a_newer_site_that_comes_after_all_is_an_alarm_until_a_decision(sites, decision):
    newest = sites.with_reef_ahead()
    older, palm = sites.stored("palm"), sites.boot("palm")
    sites.says("Waiting for island-1")
    refused = atoll("resume", sites.address)
    assert (refused.returncode, "--anyway" in refused.stderr) == (2, True)
    assert atoll("resume", sites.address, "--anyway").returncode == 0
    assert first_round(palm) == older
    reef = sites.boot("reef")
    assert f"--to {newest}" in sites.says(f"has a checkpoint of round {newest}")
    words = [f"--to={newest}"] if decision == "rollback" else ["--anyway"]
    assert atoll(decision, sites.address, *words).returncode == 0
    if decision == "rollback":
        palm.until(lambda: palm.notes("began")[-1]["round"] == newest)
    else:
        reef.until(lambda: sites.stored("reef") <= reef.round)
    assert any((reef.folder / "checkpoints").glob(f"round-{newest:010d}-*"))
    until(lambda: "has a checkpoint" not in atoll("status", sites.address).stdout, "the verdict")
