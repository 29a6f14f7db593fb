"""Measures the time to a script's first line, compared with a bare interpreter and torchrun.

python bench/python/start_up.py [--turns 7]
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SCRIPT = "import sys, time\nopen(sys.argv[-1], 'w').write(str(time.monotonic()))\n"
COMMANDS = {
    "floor: python": ["first_line.py"],
    "import atoll": ["-c", f"import atoll\n{SCRIPT}"],
    "atoll run": ["-m", "atoll_launcher", "run", "--standalone", "--islands=1", "first_line.py"],
    "torchrun": ["-m", "torch.distributed.run", "--master-addr=127.0.0.1", "first_line.py"],
}


def time_to_first_line(words: list[str], folder: Path) -> float:
    # An installed package has its modules compiled; the first turn does that for a checkout.
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    start_s, command = time.monotonic(), [sys.executable, *words, str(folder / "time")]
    # Ignore the exit code: `atoll run` reports a script that never joins as a failure.
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if (reached := float((folder / "time").read_text())) < start_s:
        raise SystemExit(done.stdout + done.stderr)
    return reached - start_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=7, help="runs to take the median of (7)")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "first_line.py").write_text(SCRIPT)
        turns = [
            {name: time_to_first_line(words, Path(folder)) for name, words in COMMANDS.items()}
            for _ in range(args.turns)
        ]
    for name in COMMANDS:
        print(f"{name}: {1e3 * statistics.median(turn[name] for turn in turns):.0f} ms")


if __name__ == "__main__":
    main()
