"""`atoll examples` writes out what the guides use, and loses none of a user's work."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from atoll_launcher import shipped
from atoll_launcher.main import main

ROOT = Path(__file__).parents[3]


def files(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def test_it_writes_every_example_and_template_here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["examples"]) == 0
    listed = subprocess.check_output(["git", "ls-files", "examples", "ops"], cwd=ROOT, text=True)
    assert {"examples/harbor.jsonl", *listed.split()} <= files(tmp_path)
    assert not list(tmp_path.rglob("*.pyc"))
    for name in listed.split():
        assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()


def test_a_changed_file_is_kept_and_named(tmp_path, capsys):
    main(["examples", str(tmp_path)])
    mine = tmp_path / "examples/finetune.py"
    mine.write_text("mine")
    (tmp_path / "ops/alerts.yml").unlink()
    capsys.readouterr()
    assert main(["examples", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert mine.read_text() == "mine"
    assert f"kept {mine}" in said
    assert "1 written" in said
    assert (tmp_path / "ops/alerts.yml").exists()


def test_force_keeps_each_replaced_file(tmp_path):
    mine = tmp_path / "examples/gpt.py"
    mine.parent.mkdir()
    for text in ("first", "second"):
        mine.write_text(text)
        assert main(["examples", "--force", str(tmp_path)]) == 0
        assert mine.read_text() == (ROOT / "examples/gpt.py").read_text()
    assert [path.read_text() for path in sorted(tmp_path.rglob("*.orig*"))] == ["first", "second"]


@pytest.mark.parametrize("in_the_way", ["there", "there/ops"])
def test_a_file_in_place_of_a_folder_is_named(tmp_path, capsys, in_the_way):
    (tmp_path / in_the_way).parent.mkdir(exist_ok=True)
    (tmp_path / in_the_way).write_text("mine")
    assert main(["examples", str(tmp_path / "there")]) == 2
    assert f"{tmp_path / in_the_way} is a file" in capsys.readouterr().err


def test_a_wheel_finds_its_own_copy(tmp_path, monkeypatch):
    package = tmp_path / "site-packages/atoll_launcher"
    main(["examples", str(package)])
    monkeypatch.setattr(shipped, "_PACKAGE", package)
    assert shipped.shipped("ops/kubernetes.yaml") == package / "ops/kubernetes.yaml"


def test_a_guide_writes_the_examples_before_it_runs_one():
    for page in (ROOT / "docs").rglob("*.md"):
        text = page.read_text()
        first = re.search(r"^(\w+\$ +)?(python|atoll run) .*\bexamples/", text, re.MULTILINE)
        if first and page.parent.name not in ("evidence", "internals", "reference"):
            assert "atoll examples" in text[: first.start()], page.name


def test_the_manual_lists_every_extra():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    section = (ROOT / "docs/start/install.md").read_text().partition("## Extras")[2]
    assert [name for name in project["optional-dependencies"] if f"`{name}`" not in section] == []
