"""Trains a recipe as it is, and on two islands with only the manual's lines added.

    python bench/python/recipes/compare.py classifier|autoencoder|language_model [SEED]

Each island takes half of the recipe's batch.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ISLANDS = 2


def plain_loop(options):
    return {
        "loader = torch.utils.data.DataLoader(train, batch_size, shuffle=True)": (
            "import atoll\nsession = atoll.join()\n"
            f"outer = atoll.Auto(session, model, inner{options})"
        ),
        " in loader:": " in session.batches(train, batch_size=batch_size):",
        "        inner.step()\n": "        inner.step()\n        outer.step(loss)\n",
        "with torch.no_grad():": "session.close()\nwith torch.no_grad():",
    }


CHANGES = {
    "classifier": plain_loop(', keep={"schedule": schedule}'),
    "autoencoder": plain_loop(""),
    "language_model": {
        "import torch\n": "import torch\nfrom atoll.trainers.huggingface import AtollCallback\n",
        "[::20],\n": "[::20],\n        callbacks=[AtollCallback()],\n",
    },
}


def loss_of(*words, folder):
    env = os.environ | {"PYTHONPATH": str(HERE), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, *map(str, words)]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    return float(re.findall(r"held-out loss (\S+)", done.stdout)[0])


def main(name, seed="1"):
    source = (HERE / f"{name}.py").read_text()
    for old, new in CHANGES[name].items():
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(source)
        launcher = (
            "-m",
            "atoll_launcher",
            "run",
            "--standalone",
            "--plain",
            f"--islands={ISLANDS}",
        )
        alone = loss_of(HERE / f"{name}.py", seed, 1, folder=folder)
        print(f"{name}, seed {seed}: {alone} alone", flush=True)
        print(
            f"{loss_of(*launcher, 'train.py', seed, ISLANDS, folder=folder)} on {ISLANDS} islands"
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
