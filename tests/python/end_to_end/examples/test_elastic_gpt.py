"""The elastic example learns, in both precisions."""

import elastic_gpt
import pytest
import torch


@pytest.mark.parametrize("options", ["--oracle", "--reference-run --bf16 --device cpu:1"])
def test_the_loss_falls(options, monkeypatch, capsys):
    small = "elastic_gpt.py --steps 3 --layers 1 --micro-batches 2 --sequences 1"
    monkeypatch.setattr("sys.argv", f"{small} {options}".split())
    monkeypatch.setenv("ATOLL_METRICS_PORT", "-1")
    before = torch.get_num_threads()
    elastic_gpt.main()
    torch.set_num_threads(before)
    first, _, last = (float(line.split()[-1]) for line in capsys.readouterr().out.splitlines())
    assert first == pytest.approx(5.55, abs=0.5)  # log 256
    assert last < first - 0.3
