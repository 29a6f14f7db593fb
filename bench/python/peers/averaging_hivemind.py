"""One peer of hivemind's averaging. Started by groups.py, in the peers' environment.

    averaging_hivemind.py FOLDER RANK MEMBERS     the first peer writes its address to FOLDER

The protocol is that of allreduce_worker.py. A group is full at `MEMBERS` peers, so matchmaking ends
as soon as all have arrived. All other settings are hivemind's defaults.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import hivemind
import torch


def join_dht(folder: Path, rank: int) -> hivemind.DHT:
    address_file = folder / "first"
    if rank == 0:
        dht = hivemind.DHT(start=True, host_maddrs=["/ip4/127.0.0.1/tcp/0"])
        temporary = folder / "part"
        temporary.write_text(json.dumps([str(address) for address in dht.get_visible_maddrs()]))
        temporary.rename(address_file)
        return dht
    while not address_file.exists():
        time.sleep(0.05)
    return hivemind.DHT(
        start=True,
        host_maddrs=["/ip4/127.0.0.1/tcp/0"],
        initial_peers=json.loads(address_file.read_text()),
    )


def main() -> None:
    folder, rank, members = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    torch.set_num_threads(1)
    dht = join_dht(folder, rank)
    print(json.dumps({"ready": True}), flush=True)
    for line in sys.stdin:
        request = json.loads(line)
        averager = hivemind.averaging.DecentralizedAverager(
            [torch.full((request["bytes"] // 4,), float(rank))],
            dht,
            start=True,
            prefix="peers",
            target_group_size=members,
            min_group_size=members,
        )
        times = []
        for _ in range(request["iterations"] + request["warm_up"]):
            start_s = time.perf_counter()
            group = averager.step(timeout=60)
            times.append(time.perf_counter() - start_s)
            if group is None or len(group) != members:
                raise ValueError(f"a group of {group and len(group)}, not of {members}")
        with averager.get_tensors() as (tensor,):
            if abs(tensor[-1].item() - (members - 1) / 2) > 1e-3:
                raise ValueError(f"the mean is {tensor[-1].item()}")
        averager.shutdown()
        answer = {"times_s": times[request["warm_up"] :], "cpu_s": 0.0, "sleeps": 0}
        print(json.dumps(answer), flush=True)
    dht.shutdown()


if __name__ == "__main__":
    main()
