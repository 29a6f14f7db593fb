"""An island without torch that keeps summing a vector. After each sum it appends to the file
NOTES/ISLAND.SHARD the time, the view's size, its port and the bytes sent to other islands."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import numpy as np

import atoll

if __name__ == "__main__":
    values = np.random.default_rng(0).random(int(sys.argv[1]) // 4, dtype=np.float32)
    result = np.empty_like(values)
    with atoll.join() as session:
        path = Path(os.environ["NOTES"], f"{session.island}.{session.shard}")
        session._ops()  # enters the view
        while not session.leaving:
            op = session.engine.all_reduce(7, values, result, len(values), quiet=True)
            outcome = session.engine.wait(op, int(60e9))
            session.engine.release(op)
            session.check_alive()
            if outcome is not None and outcome.code == "ok":
                links = session.engine.stats().links
                sent = sum(link.sent_bytes for link in links if link.peer in session.view.ids)
                with path.open("a") as notes:
                    print(time.monotonic(), session.size, session.engine.port, sent, file=notes)
            time.sleep(0.01)
