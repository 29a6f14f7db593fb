"""Exit code 0 means that this command's model is finished: real launchers and scripts."""

import os

import pytest
from outcome_histories import IMPORTED, IN_TURNS, REFUSED, SCRIPT, Command, Folder, simulate

from testbed.network.ports import free_port
from testbed.processes import forked, launched

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def _needs_transformers():
    pytest.importorskip("transformers")


@pytest.mark.parametrize("seed", range(24))
def test_exit_code_0_means_that_the_model_is_finished(seed):
    simulate(seed)


@pytest.mark.parametrize(
    ("fault", "options", "code"),
    [
        ("sigterm", (), 143),
        ("drain", (), 4),
        ("stop", (), 5),
        ("sigterm", ("--preemptible",), 75),
    ],
)
def test_a_script_that_is_cut_short_ends_there_and_goes_on_later(tmp_path, fault, options, code):
    folder = Folder(tmp_path, ["changes its folder"], islands=1)
    cut = folder.run(Command(fault=fault, at=5), *options)
    assert (cut.code, cut.of("finally")) == (code, []), cut.output
    assert "is stored in" in cut.output
    assert "by force" not in cut.output
    steps = [one["step"] for one in cut.of("step") + folder.run(Command()).of("step")]
    assert {*steps} == {*range(1, 61)}
    assert len(steps) <= 61  # A restored trainer calls its callbacks again for its last step.


@pytest.mark.parametrize("traits", [["calls atoll"], ["calls atoll", "breaks"]], ids=" and ".join)
def test_a_loop_that_calls_atoll_ends_there_too_and_finishes_with_one_model(tmp_path, traits):
    folder = Folder(tmp_path, traits)
    cut = folder.run(Command(fault="sigterm"))
    assert (cut.code, cut.of("finally")) == (143, []), cut.output
    assert len(folder.run(Command()).of("end")) == 2


@pytest.mark.parametrize(
    ("trait", "words"),
    [*zip(REFUSED, ["sample['labels'] has other values", "frozen parameter frozen"], strict=True)],
)
def test_islands_that_would_have_two_models_fail(tmp_path, trait, words):
    ended = Folder(tmp_path, [trait]).run(Command())
    assert ended.code == 5
    assert words in ended.output.splitlines()[-1]
    assert "private=" not in ended.output.partition("Give all islands the same rows")[0]


def test_a_finished_run_is_fetched_and_never_taken_for_another_experiment(tmp_path):
    folder = Folder(tmp_path, ["numbers its labels at random"])
    first = folder.run(Command())
    for command, words in (
        (Command(base=2), "other weights of words"),
        (Command(rate=0.2), "lr=0.3"),
    ):
        other = folder.run(command)
        assert (other.code, other.of("end")) == (5, [])
        assert words in other.output.splitlines()[-1]
        assert "set another ATOLL_CHECKPOINT_URL" in other.output.splitlines()[-1]
        assert "to resume" not in other.output
    assert folder.run(Command(rate=0.2)).code == 5, "nor when it is typed again"
    again = folder.run(Command())
    assert again.of("end")[0]["weights"] == first.of("end")[0]["weights"]
    assert "is finished, so this start has taken no step" in again.output


def test_one_island_pushes_and_opens_a_run(tmp_path):
    ended = Folder(tmp_path, ["publishes"]).run(Command())
    assert [one["is_final"] for one in ended.of("push")][:1] == [False], "nor a checkpoint twice"
    assert len({one["island"] for one in ended.of("push")}) == 1
    assert len([*tmp_path.glob("out-*/**/events.out.*")]) == 1


def test_the_next_island_publishes_if_the_oldest_has_left(tmp_path):
    ended = Folder(tmp_path, ["publishes"]).run(Command(fault="drain oldest", at=12))
    assert ended.code == 0, ended.output
    assert len([*tmp_path.glob("out-*/**/events.out.*")]) == 2


def test_a_job_fails_whose_publisher_is_lost_after_the_training(tmp_path):
    ended = Folder(tmp_path, ["publishes", "dies in its upload"]).run(Command(fault="its own"))
    assert ended.code == 5
    assert "was lost before it had published" in ended.output


def site(folder, name, steps, *options):
    env = os.environ | {"TRAITS": "", "NOTES": str(folder / "notes"), "STEPS": str(steps)}
    words = folder / name, *options, IN_TURNS, SCRIPT, 1, 0.3
    return launched.Job(*words, cwd=folder, env=env, imported=IMPORTED)


@pytest.mark.parametrize("flags", [(), ("--no-local-checkpoints",)])
@pytest.mark.parametrize(("other_steps", "code"), [(20, 5), (120, 0)])
def test_a_site_fails_if_its_script_would_end_before_the_job(tmp_path, flags, other_steps, code):
    address = f"127.0.0.1:{free_port()}"
    hosting = "--standalone", "--min-islands=2", f"--listen={address}"
    with site(tmp_path, "host", 120, *hosting, *flags) as host:
        host.until(lambda: "island-0 serves metrics" in host.log(), 200)
        with site(tmp_path, "other", other_steps, f"--join={address}", *flags) as other:
            codes = [one.process.wait(200) for one in (host, other)]
    assert codes == [0, code], host.log() + other.log()
    assert set(other.errors()) == ({"MismatchError"} if code else set())


def test_the_oldest_site_does_not_wait_for_one_with_more_steps(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    hosting = "--standalone", "--min-islands=2", f"--listen={address}"
    with site(tmp_path, "host", 20, *hosting) as host:
        host.until(lambda: "island-0 serves metrics" in host.log(), 200)
        with site(tmp_path, "other", 120, f"--join={address}"):
            host.until(lambda: "island-0 left: finished" in host.log(), 200)


def test_a_slow_callback_is_no_hang(tmp_path):
    folder = Folder(tmp_path, ["has a slow callback"], islands=1, SLOW_S="25")
    assert "Restarting" not in folder.run(Command(), "--hang-s=5").output


DRAWS = """
import os, random, subprocess, sys
import numpy
drawn = list({*"abcdefghij"}), random.random(), numpy.random.rand()
child = subprocess.check_output([sys.executable, "-c", "import random; print(random.random())"])
with open("drawn", "a") as file:
    print(drawn, child, sep="|", file=file)
"""


def test_all_starts_of_a_job_draw_alike_unless_the_user_chooses(tmp_path):
    (tmp_path / "draw.py").write_text(DRAWS)
    env = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    for job, more in ("a", {}), ("a", {}), ("b", {}), ("a", {"PYTHONHASHSEED": "7"}):
        words = "-m", "atoll", "run", "--standalone", "--islands=2", f"--job={job}", "draw.py"
        forked.run(words, imported=None, cwd=tmp_path, env=env | more)
    drawn, children = zip(*(x.split("|") for x in (tmp_path / "drawn").open()), strict=True)
    assert [drawn.index(one) for one in drawn] == [0, 0, 0, 0, 4, 4, 6, 6]
    assert len({*children}) == 8
