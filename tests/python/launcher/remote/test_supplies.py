"""`atoll up` brings wheels and files to a host that has only Python."""

import asyncio
import ensurepip
import shutil
import subprocess
import venv
import zipfile
from pathlib import Path

import pytest

from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.remote import up_commands
from atoll_launcher.remote.request import read
from atoll_launcher.remote.supplies import Supplies


def write(path, text=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def wheel(name, *needs, tag="py3-none-any"):
    lines = ["Metadata-Version: 2.1", f"Name: {name}", "Version: 1"]
    with zipfile.ZipFile(f"dist/{name}-1-{tag}.whl", "w") as archive:
        archive.writestr(f"{name}.py", "")
        info = f"{name}-1.dist-info"
        archive.writestr(f"{info}/METADATA", "\nRequires-Dist: ".join(["\n".join(lines), *needs]))
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        archive.writestr(f"{info}/RECORD", "")


@pytest.fixture
def supplies(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    venv.create("host", symlinks=True)
    write(next(Path("host").glob("lib/*/site-packages")) / "torch.py")
    Path("dist").mkdir()
    folders = Path(ensurepip.__file__).parent, Path("/usr/share/python-wheels")
    shutil.copy(next(pip for folder in folders for pip in folder.rglob("pip-*.whl")), "dist")

    def make(keys):
        host = f'dir = "new $dir"\npython = "{tmp_path}/host/bin/python"'
        write("job.toml", f'[job]\nscript = "train.py"\n{keys}\n[hosts.palm]\n{host}')
        return Supplies(read(Path("job.toml")))

    return make


@pytest.mark.full
def test_the_script_runs_beside_the_hosts_torch(supplies, capsys):
    wheel("atoll", "torch>=2.9", "needed", 'absent; extra == "test"')
    wheel("needed")
    write("train.py", "import atoll, needed, torch, own.model")
    write("own/certs/ca.key")
    for version in ("first", "second"):
        write("own/model.py", f"print('{version}')")
        sent = supplies('wheels = "dist"\ncopy = "*.py own"')
        asyncio.run(sent.send())
        host = sent.request.hosts["palm"]
        command = up_commands.on_machine(host, [host.interpreter, "train.py"])
        assert subprocess.check_output(command, text=True) == f"{version}\n"
    assert capsys.readouterr().out.count("installing") == 1
    assert not [*Path("new $dir").rglob("ca.key"), *Path("host").rglob("atoll*")]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("keys", "complaint"),
    [
        (
            'wheels = "dist"',
            r"palm could not be set up: its Python 3\..* cannot install atoll-1-cp27",
        ),
        ('wheels = "host"', "run `make wheel`"),
        ('copy = "trian.py"', "there is no trian.py"),
        ('copy = "../x"', "must be a relative path"),
    ],
)
def test_problems_are_named(keys, complaint, supplies):
    wheel("atoll", tag="cp27-none-any")
    with pytest.raises(LauncherError, match=complaint):
        asyncio.run(supplies(keys).send())
