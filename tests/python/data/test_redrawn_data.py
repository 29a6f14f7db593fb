"""A job goes on with data that its script draws anew for each epoch, and with no other."""

import pytest
import torch

import atoll
from atoll.errors import MismatchError


class Drawn:
    def __init__(self):
        self.draw = 0

    def __len__(self):
        return 32

    def __getitem__(self, index):
        return index + 100 * self.draw


def train(folder, draw, *, private, kind=lambda data: data, ends_at=(9, 0)):
    """Returns the samples that it has trained on. It stores the job and ends at an epoch's batch,
    or with -1 before the epoch's data is drawn."""
    model, data, seen = torch.nn.Linear(1, 1), Drawn(), []
    with atoll.join({"checkpoint_url": str(folder), "metrics_port": -1}) as session:
        outer = atoll.DiLoCo(session, model, torch.optim.SGD(model.parameters()), sync_every=2)
        given = kind(data)
        for epoch in session.epochs(4):
            if ends_at == (epoch, -1):
                return seen
            data.draw = draw(epoch)
            for at, batch in enumerate(session.batches(given, batch_size=4, private=private)):
                if ends_at == (epoch, at):
                    return seen
                seen += [] if session.script.is_repeating else batch.tolist()
                outer.step()
    return seen


def as_stream(data):
    return atoll.Shards(lambda _: map(data.__getitem__, range(32)), count=1)


@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("ends_at", [(1, -1), (2, 4)])
@pytest.mark.parametrize("kind", [lambda data: data, as_stream], ids=["indexed", "stream"])
def test_a_job_resumes_with_the_samples_of_its_epoch(tmp_path, private, ends_at, kind):
    seen = train(tmp_path, int, private=private, kind=kind, ends_at=ends_at)
    seen += train(tmp_path, int, private=private, kind=kind)
    assert sorted(seen) == [index + 100 * epoch for epoch in range(4) for index in range(32)]


@pytest.mark.parametrize("private", [False, True])
def test_data_that_never_changed_must_not_change_within_an_epoch(tmp_path, private):
    train(tmp_path, lambda epoch: 0, private=private, ends_at=(2, 4))
    with pytest.raises(MismatchError, match="sample has other values"):
        train(tmp_path, lambda epoch: 1, private=private)
