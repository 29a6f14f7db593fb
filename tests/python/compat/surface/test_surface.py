"""What a release made public goes on working, and the manual uses nothing else.

The record is that of the last release, without what the changelog lists as removed.
"""

import importlib
import tomllib
from pathlib import Path

import public_surface as surface
import pytest

import atoll

HERE = Path(__file__).parent
ROOT = HERE.parents[3]
RELEASED = (HERE / "0.11.txt").read_text().splitlines()


@pytest.fixture(scope="module")
def package():
    return surface.load(ROOT)


@pytest.fixture(scope="module")
def pages(package):
    with pytest.MonkeyPatch.context() as patched:
        patched.syspath_prepend(ROOT / "docs/reference")
        return importlib.import_module("generate").rendered(package)


def test_no_released_name_or_argument_is_broken(package):
    names = [line for line in RELEASED if line.startswith("atoll.")]
    assert len(names) > 400
    broken = sorted(set(surface.breaks(package, names)))
    assert not broken, "\n".join([*broken, "Restore these, or list them in the changelog."])


def test_no_released_command_option_or_setting_is_gone(pages):
    released = {line for line in RELEASED if not line.startswith("atoll.")}
    assert {"atoll run --islands", "ATOLL_SILENCE_S"} <= released
    assert released - set(surface.options(pages)) == set()


@pytest.mark.parametrize(
    ("released", "cause"),
    [
        ("atoll.gone.Thing", "was removed"),
        ("atoll.Session.gone(self)", "was removed"),
        ("atoll.Session.close(self, *, gone=1)", "(gone): Parameter was removed"),
        ("atoll.Session.all_reduce(self)", "was added as required"),
        ("atoll.DiLoCo.__init__(self, model, session, inner)", "was moved"),
        ("atoll.Session.island(self)", "no function"),
    ],
)
def test_a_break_is_found(package, released, cause):
    assert cause in " ".join(surface.breaks(package, [released]))


def test_the_manual_and_the_examples_import_only_public_names(package, pages):
    public = {surface.find(package, name).path for name in surface.listed_names(pages)}
    used = {name: surface.find(package, name) for name in surface.used_names(package, ROOT)}
    private = [name for name, thing in used.items() if thing is None or thing.path not in public]
    assert not private, f"docs/reference/generate.py does not list {private}"


def test_the_version_is_the_same_everywhere():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["version"] == atoll.__version__
    assert f"\n## {atoll.__version__}\n" in (ROOT / "CHANGELOG.md").read_text()
