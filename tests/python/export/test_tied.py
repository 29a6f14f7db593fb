"""A script's own model with tied parameters."""

import safetensors.torch
import torch

import atoll
from atoll.checkpoint.export import WEIGHTS, export


def tied_model():
    model = torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5))
    model[1].weight = model[0].weight
    return model


def test_the_export_says_how_to_load_tied_parameters(tmp_path):
    model, url = tied_model(), str(tmp_path / "checkpoints")
    with atoll.join({"metrics_port": -1, "checkpoint_url": url}) as session:
        outer = atoll.Auto(session, model, torch.optim.SGD(model.parameters()))
        for _ in session.batches(range(3), batch_size=1):
            outer.step()
    (warning,) = export(url, tmp_path / "out", model=None, on_damaged=print).warnings
    assert "1.weight is tied to 0.weight" in warning
    assert "load_model" in warning
    safetensors.torch.load_model(loaded := tied_model(), tmp_path / "out" / WEIGHTS)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())
