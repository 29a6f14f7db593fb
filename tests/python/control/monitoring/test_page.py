"""The page in a real browser, fed by the real server. Pictures are left in build-page/."""

from __future__ import annotations

import contextlib
import itertools
import re
import struct
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from fake_job import BEGAN_S, ROUND_S, FakeJob, peer_id
from monitored_job import MonitoredJob, until
from prometheus_client import CollectorRegistry

from atoll.control.membership.events import JobEvent
from atoll.control.membership.messages import Departure, LinkFigures
from atoll.control.monitoring.overview import Overview
from atoll.control.monitoring.routes import coordinator_routes
from atoll.control.monitoring.web import WebServer
from testbed.servers import chromium

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(240),
    pytest.mark.skipif(
        not chromium.installed(),
        reason="NOT TESTED: the page needs `chromium`; on Debian: apt-get install chromium",
    ),
    pytest.mark.timed("probes"),
]

PICTURES = Path(__file__).parents[4] / "build-page"
DESKTOP = {"width": 1400, "height": 900}
PHONE = {"width": 390, "height": 844, "phone": True}
LIVE = "document.querySelector('#link')?.className === 'live'"


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    PICTURES.mkdir(exist_ok=True)
    running = chromium.Chromium(tmp_path_factory.mktemp("chromium"))
    yield running
    running.close()


class ServedJob:
    """A simulated job behind the real server."""

    def __init__(self, islands: int, rounds: int, *, churn: bool = True) -> None:
        self.job = FakeJob(islands, churn=churn)
        self.serve(0)
        self.job.play(self.overview, rounds)

    def serve(self, port: int) -> None:
        self.overview = Overview("reef-125m", expiries=dict, on_verdict=lambda verdict: None)
        self.server = WebServer(coordinator_routes(self.overview.board, CollectorRegistry(), None))
        self.port = self.server.listen("127.0.0.1", port)

    def measure(self, figures: dict) -> None:
        self.job.probed = figures
        self.job.play(self.overview, 1)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/"

    def close(self) -> None:
        self.overview.board.close()
        self.server.close()


@pytest.fixture
def few():
    served = ServedJob(9, 140)
    yield served
    served.close()


@pytest.fixture
def many():
    served = ServedJob(100, 140)
    yield served
    served.close()


def check_picture(png: bytes, width: int) -> None:
    """Checks that a screenshot has the requested width and is not blank."""
    assert struct.unpack(">I", png[16:20])[0] == width
    assert len(png) > 40_000


SMALLEST_TEXT = """(() => {
  const sizes = [];
  for (const e of document.querySelectorAll('body *')) {
    const told = [...e.childNodes].some(n => n.nodeType === 3 && n.data.trim());
    if (!told || !e.getClientRects().length || ['SCRIPT', 'title'].includes(e.tagName)) continue;
    const drawing = e.ownerSVGElement;
    const scale = drawing ?
      drawing.getBoundingClientRect().width / drawing.viewBox.baseVal.width : 1;
    sizes.push(parseFloat(getComputedStyle(e).fontSize) * scale);
  }
  return Math.min(...sizes);
})()"""


def check_layout(browser: chromium.Chromium) -> None:
    """Checks that the page has no horizontal overflow, no tiny text and no console errors."""
    assert browser.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
    assert browser.evaluate(SMALLEST_TEXT) >= 11
    assert browser.errors == []


def islands(number: int) -> str:
    """Returns an expression that is true when the page is live and shows `number` islands."""
    return f"{LIVE} && document.querySelectorAll('#ring .node').length === {number}"


def test_a_job_on_a_desktop(browser, few):
    browser.show(few.url, **DESKTOP)
    browser.until(islands(9))
    assert browser.evaluate("document.title").startswith("reef-125m: round 140, loss")
    colors = browser.evaluate(
        "new Set([...document.querySelectorAll('#ring .link')].map(e => e.style.stroke)).size"
    )
    assert colors >= 3
    assert browser.evaluate("document.querySelectorAll('#events li[data-kind=left]').length") >= 3
    assert browser.evaluate("document.querySelector('#loss path[d]').getTotalLength() > 400")
    check_picture(browser.screenshot(PICTURES / "desktop.png"), 1400)
    check_layout(browser)
    browser.dark(True)
    check_picture(browser.screenshot(PICTURES / "desktop-dark.png"), 1400)
    browser.dark(False)


def test_an_island_shows_its_links(browser, few):
    browser.show(few.url, **DESKTOP)
    browser.until(islands(9))
    browser.evaluate(
        "document.querySelector('#ring .node[data-island=attic-8]')"
        ".dispatchEvent(new MouseEvent('click'))"
    )
    assert browser.evaluate("document.querySelector('#chosen').innerText").startswith(
        "attic-8: slowest"
    )


def test_a_job_on_a_phone(browser, few):
    browser.show(few.url, width=390, height=844, phone=True)
    browser.until(islands(9))
    check_picture(browser.screenshot(PICTURES / "phone.png"), 780)
    assert re.search(r"sent [\d.]+ GB, received [\d.]+ GB", text_of(browser, "#sites"))
    check_layout(browser)


def slow(served: ServedJob) -> None:
    served.job.slow_down(2)
    served.job.play(served.overview, 5)


def all_lost(served: ServedJob) -> None:
    for number in range(4):
        served.job.lose(served.overview, number, "RuntimeError: no data", seconds=60)


def all_killed(served: ServedJob) -> None:
    for number in range(4):
        killed = {"state": "restarting", "error": "killed (SIGKILL)"}
        served.job.leave(served.overview, number, Departure.CRASHED, **killed)


def all_failed(served: ServedJob) -> None:
    all_lost(served)
    served.job.stop(served.overview)


def frozen_after_a_kill(served: ServedJob) -> None:
    earlier = {"error": "killed (SIGKILL)", "ended_s": BEGAN_S, "has_joined": True}
    restart_s = BEGAN_S + 60 * ROUND_S + 60
    served.job.leave(served.overview, 1, Departure.SILENT, restart_s=restart_s, **earlier)


def drained(served: ServedJob) -> None:
    """Its launcher ends before it has reported that."""
    served.job.leave(served.overview, 1, Departure.DRAINED, has_joined=True)
    served.overview.health.launcher_lost(["lille-1"])
    served.job.wait(served.overview, 1)


class Shown(NamedTuple):
    """What happens, and then the job's state and colour, the headline, and the row of lille-1."""

    happens: Callable[[ServedJob], None]
    state: str
    color: str
    headline: str
    row: str


TIME = r"[\w ]*\d\d:\d\d"
PROGRESS = "round 60, step 1800 of 30000"
STATES = {
    "healthy": Shown(
        lambda served: None,
        *("training", "good", f"Healthy: {PROGRESS}, 4 of 4 islands, done about", "training"),
    ),
    "slow": Shown(slow, "training", "wait", "turin-2 is slow: it needs", "training"),
    "hanging": Shown(
        lambda served: served.job.stand_still(served.overview, 1, 300),
        *("stalled", "bad", r"No round for 5 min: waits for lille-1 \(its script has not taken"),
        f"hangs no step since {TIME}",
    ),
    "lost": Shown(
        lambda served: served.job.lose(served.overview, 1, "<b>out of memory</b>", seconds=20),
        *("training", "wait", "lille-1 is gone since"),
        f"failed since {TIME}: <b>out of memory</b>",
    ),
    "frozen": Shown(
        frozen_after_a_kill,
        *("training", "good", f"Healthy: {PROGRESS}, 3 of 4 islands"),
        f"silent since {TIME}: nothing was heard from it; its launcher restarts it at {TIME} .*",
    ),
    "drained": Shown(
        drained, "training", "good", f"Healthy: {PROGRESS}, 3 of 3 islands", f"left at {TIME}"
    ),
    "paused": Shown(
        lambda served: served.job.pause(served.overview),
        *("paused", "soft", "Paused until atoll resume", "paused"),
    ),
    "killed": Shown(
        all_killed,
        *("outage", "bad", f"Outage since {TIME}: {PROGRESS}, 0 of 4 islands"),
        rf"restarting since {TIME}: killed \(SIGKILL\)",
    ),
    "nobody": Shown(
        all_lost, "outage", "bad", "No island has trained since", "failed since .*: no data"
    ),
    "failed": Shown(
        all_failed,
        *("failed", "bad", f"Failed at {TIME}: {PROGRESS}. attic-3: RuntimeError: no data"),
        "failed since .*: no data",
    ),
    "stopped": Shown(
        lambda served: served.job.stop(served.overview),
        *("stopped", "soft", f"Stopped at {TIME}: {PROGRESS}", f"stopped at {TIME}"),
    ),
    "finished": Shown(
        lambda served: served.job.end(served.overview),
        *("finished", "good", f"Finished at {TIME}: {PROGRESS}", f"finished at {TIME}"),
    ),
}
HAS_COLOR = """(name => {
  const sample = document.body.appendChild(make('i', {color: `var(--${name})`}));
  return getComputedStyle(sample).backgroundColor ===
    getComputedStyle(document.querySelector('#verdict')).borderLeftColor;
})"""


def text_of(browser: chromium.Chromium, selector: str) -> str:
    return browser.evaluate(f"document.querySelector({selector!r})?.innerText ?? ''")


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", STATES)
def test_the_page_is_true_in_every_state(browser, name):
    shown, served = STATES[name], ServedJob(4, 60, churn=False)
    try:
        shown.happens(served)
        browser.show(served.url, **DESKTOP)
        browser.until(f"document.querySelector('#verdict')?.dataset.state === '{shown.state}'")
        assert re.match(shown.headline, text_of(browser, "#verdict .head"))
        assert browser.evaluate(f"{HAS_COLOR}('{shown.color}')")
        cells = (f"#islands [data-island=lille-1] td{one}" for one in (":nth-child(2)", ".note"))
        assert re.fullmatch(shown.row, " ".join(text_of(browser, one) for one in cells).strip())
        is_over = shown.state in ("finished", "stopped", "failed")
        rate = r"\d+ k" if shown.state == "training" else "\N{EN DASH}" if is_over else "0"
        assert re.fullmatch(rate, text_of(browser, "#rate-now"))
        assert ("now" in text_of(browser, "body").split()) != is_over
        browser.screenshot(PICTURES / f"{name}.png")
        browser.show(served.url, **PHONE)
        browser.until("document.querySelector('#verdict .head') !== null")
        browser.screenshot(PICTURES / f"{name}-phone.png")
        check_layout(browser)
    finally:
        served.close()
    if is_over:
        browser.until("source.readyState !== 1")
        assert text_of(browser, "#link") == shown.state
        assert not browser.evaluate("document.body.classList.contains('stale')")
    browser.show("about:blank", **DESKTOP)
    browser.errors.clear()  # The page has tried to reconnect.


def test_the_timeline_has_each_loss_until_its_return(browser, few):
    """The fake job loses an island for 11 of its rounds in every 40."""
    browser.show(few.url, **DESKTOP)
    browser.until(islands(9))
    bars, lane = browser.evaluate(
        "['[data-reason=crashed]', '.axis'].map(kind => [...document.querySelectorAll("
        "`#timeline ${kind}`)].map(one => one.x2.baseVal.value - one.x1.baseVal.value))"
    )
    assert [bar / lane[0] for bar in bars] == pytest.approx([11.5 / 140] * 3, rel=0.06)
    # Each also loses the round that it was in, so they cost 36 of 9 times 139 rounds.
    assert text_of(browser, "#cost") == "3 losses cost 96 s, 2.9 % of the run"
    assert text_of(browser, "#changes").count("was lost: crashed") == 3


def test_a_redraw_keeps_the_selection_and_the_focus(browser):
    served = ServedJob(4, 60, churn=False)
    try:
        served.job.stand_still(served.overview, 1, 300)
        browser.show(served.url, **DESKTOP)
        browser.until(islands(4))
        browser.evaluate(
            "document.querySelector('#ring .node[data-island=turin-2]').focus();"
            "getSelection().selectAllChildren(document.querySelector('#verdict code'))"
        )
        served.job.stand_still(served.overview, 1, 400)
        browser.until("document.querySelector('#verdict .head').innerText.includes('7 min')")
        assert browser.evaluate("String(getSelection())") == "atoll restart 10.0.0.5:7000 lille-1"
        assert browser.evaluate("document.activeElement.dataset.island") == "turin-2"
    finally:
        served.close()


def test_the_heat_map_marks_only_a_link_that_stands_out(browser):
    def links(slow_bytes_per_s):
        return {
            (peer_id(one), peer_id(other)): LinkFigures(
                rate_bytes_per_s=slow_bytes_per_s if (one, other) == (2, 0) else 2.5e6, rtt_s=0.02
            )
            for one, other in itertools.permutations(range(4), 2)
        }

    cells = "[...document.querySelectorAll('#heat td[title]')]"
    hot = f"{cells}.filter(cell => cell.dataset.heat > 0.3).map(cell => cell.title)"
    with contextlib.closing(ServedJob(4, 20, churn=False)) as served:
        served.measure(links(2.5e6))
        browser.show(served.url, **DESKTOP)
        browser.until(f"{cells}.length === 12")
        assert browser.evaluate(hot) == []
        served.measure(links(62_500))
        browser.until(f"{hot}.length > 0")
        assert browser.evaluate(hot) == ["turin-2 to lille-0: 500 kbit/s"]
        check_picture(browser.screenshot(PICTURES / "heat-map.png"), 1400)
        browser.evaluate("document.querySelector('#figures [data-key=rtt_s]').click()")
        assert set(browser.evaluate(f"{cells}.map(cell => cell.innerText)")) == {"20 ms"}
        assert browser.evaluate(hot) == []
        check_layout(browser)


def test_a_capped_link_costs_a_part_of_the_round(browser, few):
    capped = {(peer_id(0), peer_id(1)): LinkFigures(rate_bytes_per_s=25_000, rtt_s=0.01)}
    few.measure(capped)
    browser.show(few.url, **DESKTOP)
    browser.until(f"{islands(9)} && links !== null")
    assert "lille-0 and lille-1, 25 % of a round: 200 kbit/s" in text_of(browser, "#chosen")
    assert text_of(browser, "#round-now") == f"a round takes {ROUND_S:g} s"


def test_only_the_newest_checkpoint_is_among_the_events(browser, few):
    def store(round_: int) -> None:
        stored = JobEvent(number=1000 + round_, at_s=0, kind="checkpoint", message=f"#{round_}")
        few.overview.record_event(stored, BEGAN_S)

    for round_ in range(500):
        store(round_)
    browser.show(few.url, **DESKTOP)
    browser.until(islands(9))
    store(500)
    few.job.wait(few.overview, 1)
    browser.until("document.querySelector('#events').innerText.includes('#500')")
    events = text_of(browser, "#events")
    assert (events.count("#"), events.count("left: crashed")) == (1, 3)


def test_curves_have_values_under_the_pointer(browser, few):
    browser.show(few.url, **DESKTOP)
    browser.until(islands(9))
    point = "{clientX: document.querySelector('#loss').getBoundingClientRect().left + 300}"
    browser.evaluate(f"document.querySelector('#loss').onpointermove({point})")
    text = browser.evaluate("document.querySelector('#loss-now').innerText")
    assert re.match(r"round \d+, \d\d:\d\d:\d\d: \d\.\d+, validation \d\.\d+$", text)


@pytest.mark.full
@pytest.mark.parametrize(("low", "high"), [(0.16, 0.24), (0.105, 0.295), (2.3, 9.1), (0.2, 0.2)])
def test_the_labels_of_the_loss_are_near_its_values(browser, few, low, high):
    """The first range has room for one label only."""
    browser.show(few.url, **DESKTOP)
    browser.until(islands(9))
    labels = browser.evaluate(
        f"points.forEach((point, at) => point[2] = point[5] = at % 2 ? {low} : {high});"
        "drawCurves();"
        "[...document.querySelectorAll('#loss text[x=\"40\"]')].map(one => +one.textContent)"
    )
    assert labels
    assert all(0.85 * low <= label <= 1.15 * high for label in labels), labels


@pytest.mark.full
def test_a_hundred_islands(browser, many):
    browser.show(many.url, **DESKTOP)
    browser.until(f"{LIVE} && document.querySelectorAll('#islands tr').length === 100")
    assert browser.evaluate("document.querySelectorAll('#ring .node').length") == 100
    drawn_ms = browser.evaluate(
        "(() => { const t = performance.now(); draw(); return performance.now() - t; })()"
    )
    check_picture(browser.screenshot(PICTURES / "hundred.png"), 1400)
    check_layout(browser)
    print(f"a hundred islands are drawn in {drawn_ms:.1f} ms")


@pytest.mark.full
def test_a_stream_that_is_cut_is_seen_and_comes_back(browser, few):
    browser.show(few.url, **DESKTOP)
    browser.until(LIVE)
    few.close()
    browser.until("document.querySelector('#link').innerText.startsWith('cut off')")
    assert browser.evaluate("document.body.classList.contains('stale')")
    browser.screenshot(PICTURES / "cut.png")
    few.serve(few.port)
    few.job.play(few.overview, 1)
    browser.until(f"{LIVE} && document.title.includes('round 141,')")
    assert not browser.evaluate("document.body.classList.contains('stale')")
    browser.errors.clear()  # The failed reconnects were logged as errors.


@pytest.mark.full
def test_the_page_follows_a_real_job_through_a_kill(browser, tmp_path):
    job = MonitoredJob(tmp_path)
    try:
        for name in "abc":
            job.join(name)
        browser.show(job.url, **DESKTOP)
        browser.until(f"{islands(3)} && state.round > 2")
        browser.until("document.querySelectorAll('#ring .link').length > 0")
        job.kill("c")
        browser.until(
            "document.querySelector('#events li[data-kind=left]')?.innerText.includes('c left')"
        )
        browser.until(islands(2))
        browser.until("document.querySelector('#timeline [data-reason=crashed]') !== null")
        until(lambda: len(job.views()) >= 2, "a second view")
        browser.screenshot(PICTURES / "running.png")
        check_layout(browser)
    finally:
        job.close()
