"""`atoll doctor --node`."""

import json
import os
from types import SimpleNamespace

import pytest
import torch

from atoll_launcher.diagnosis import node, node_probe

GPU = {"name": "H100", "is_exact": True, "flops": 7e14, "free_bytes": 79e9, "total_bytes": 80e9}


@pytest.mark.full
@pytest.mark.processes
def test_this_machine_and_each_accelerator_pass(run_cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ATOLL_CHECKPOINT_URL", str(tmp_path / "saved"))
    code, out, _ = run_cli("doctor", "--node", "--json")
    found = {finding["about"]: finding["text"] for finding in json.loads(out)}
    assert code == 0, out
    assert "matrix product correct" in found["cuda:0" if torch.cuda.is_available() else "cpu"]
    assert "all-reduce correct" in found["process group"]
    assert {"memory", "disk", "checkpoints"} <= found.keys()
    assert os.listdir(tmp_path / "saved") == []


@pytest.mark.processes
def test_a_device_that_fails_is_named_with_its_error():
    probes = node.run_probes(["cpu", "cuda:99"], os.environ)
    assert node.judge_device("cpu", probes[0], probes).level == "ok"
    assert "Error: " in node.judge_device("cuda:99", probes[1], probes).text
    assert node.judge_group(probes).level == "fail"


@pytest.mark.parametrize("right_products", [0, 1])
def test_one_wrong_number_is_found(right_products, monkeypatch):
    products = []

    def faulty(a, b):
        product = a @ b
        product[3, 5] += len(products) >= right_products
        products.append(None)
        return product

    monkeypatch.setattr(torch, "mm", faulty)
    probe = node_probe.multiply(torch.device("cpu"))
    assert "wrong matrix product" in node.judge_device("cpu", probe, [probe]).text


@pytest.mark.parametrize(
    ("changes", "level"),
    [
        ({}, "ok"),
        ({"flops": 4e14}, "warn"),
        ({"flops": 3e14, "name": "A100"}, "ok"),
        ({"free_bytes": 9e9}, "warn"),
    ],
)
def test_a_slow_or_occupied_gpu(changes, level):
    assert node.judge_device("cuda:1", GPU | changes, [GPU, GPU | changes]).level == level


@pytest.mark.parametrize("problem", ["", "RuntimeError: Failed to find C compiler."])
def test_each_gpu_tries_the_runtimes_kernel(problem, monkeypatch, tmp_path):
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    monkeypatch.setattr(node_probe, "multiply", lambda _: GPU)
    group = {"backend": "nccl", "is_sum_exact": True, "bytes_per_s": 1e11}
    monkeypatch.setattr(node_probe, "reduce", lambda *_: group)
    monkeypatch.setattr(node_probe, "why_no_kernels", lambda device: problem * device.index)
    for rank in range(2):
        node_probe.main(rank, 2, torch.device("cuda", rank), tmp_path)
    probes = [node._read_probe(tmp_path, rank, 0) for rank in range(2)]
    monkeypatch.setattr(node, "run_probes", lambda *_: probes)
    seen = [SimpleNamespace(is_mig=False)] * 2
    monkeypatch.setattr(node, "accelerators", lambda _: SimpleNamespace(seen=seen))
    found = next(one for one in node.check_node({}) if one.about == "kernels")
    assert found.level == ("warn" if problem else "ok")
    assert (f"cuda:1 ({problem})" in found.text) == bool(problem)


def test_checkpoint_locations(tmp_path):
    (tmp_path / "file").touch()
    assert node.check_checkpoints(str(tmp_path / "file" / "run")).level == "fail"
    assert node.check_checkpoints("nostore://run").level == "fail"
    assert node.check_checkpoints("memory://doctor").level == "ok"
