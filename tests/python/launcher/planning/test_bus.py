"""`atoll plan` counts the time for which an outer state occupies a node's bus."""

import json
import math

import pytest

MEASURED = ["plan", "--params=1039M", "--layers=16", "--sites=2", "--link=1gbit,0ms"]
MEASURED += ["--batch=32768", "--step-s=0.333", "--tokens=2B", "--json"]
"""The job of the benchmark auto_cost.py. On an H200 it took 21 % longer with release 0.5, whose
rounds moved as much as they do today without any room."""


def cost_of(run_cli, gpus):
    code, out, err = run_cli(*MEASURED, f"--gpus={gpus}")
    assert (code, err) == (0, "")
    return 1 / json.loads(out)["auto"]["compute_utilization"] - 1


def test_the_forecast_for_a_paged_state_is_near_the_measured_cost(run_cli, monkeypatch):
    assert cost_of(run_cli, "1xH200") < 0.06
    monkeypatch.setattr("atoll.methods.planning.node.spare_bytes", lambda *_: 0)
    with_longer_rounds = cost_of(run_cli, "1xH200")
    monkeypatch.setattr("atoll.methods.auto.recipe._WORKING", math.inf)  # as in that release
    assert with_longer_rounds < cost_of(run_cli, "1xH200") == pytest.approx(0.21, abs=0.05)


def test_eight_gpus_share_the_buses_of_four(run_cli, monkeypatch):
    monkeypatch.setattr("atoll.methods.planning.node.spare_bytes", lambda *_: 0)
    assert cost_of(run_cli, "8xH200") == cost_of(run_cli, "4xH200") < cost_of(run_cli, "2xH200")


def test_a_round_takes_longer_where_weights_are_gathered(run_cli):
    def bus_s(options):
        words = ["plan", "--params=1B", "--layers=16", "--node=8x141GB", "--json", *options.split()]
        return json.loads(run_cli(*words)[1])["bus_s"]

    assert 0 < bus_s("") == bus_s("--zero=3") < min(bus_s("--ddp"), bus_s("--zero=2"))
    assert 0 < bus_s("--zero=3 --offload") < bus_s("--zero=2 --offload")
