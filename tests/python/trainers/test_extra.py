"""The extra `trainers` is enough for its examples. Other tests also see DeepSpeed, TRL and more."""

import subprocess
import venv
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from trainer_job import EXAMPLES, needs

pytestmark = needs("transformers")


def brought_by(wanted):
    """Returns the installed distributions that pip would install for a requirement."""
    found, left = {}, [Requirement(wanted)]
    while left:
        need = left.pop()
        own = metadata.distribution(need.name)
        for extra in {"", *need.extras} - {one for name, one in found if name == own.name}:
            found[own.name, extra] = own
            for one in map(Requirement, own.requires or ()):
                left += [one] * (not one.marker or one.marker.evaluate({"extra": extra}))
    return found.values()


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """That of an environment with links to only those distributions."""
    venv.create(folder := tmp_path_factory.mktemp("extra"), symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    needed = brought_by("atoll[trainers]")
    parts = {file.parts[0]: one for one in needed for file in one.files}
    for name in parts.keys() - {"..", "__pycache__"}:
        (packages / name).symlink_to(parts[name].locate_file(name))
    assert not (packages / "deepspeed").exists()
    return folder / "bin/python"


@pytest.mark.sampled("hf")
@pytest.mark.parametrize("name", ["hf", "accelerate", "lightning"])
def test_an_example_trains_without_the_other_libraries(python, name, tmp_path):
    length = "--rounds=2" if name == "accelerate" else "--steps=4"
    words = [python, EXAMPLES / f"train_{name}.py", length, "--sync-every=2"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "after round 2 " in done.stdout
