"""A sample is in no checkpoint."""

import struct

from public_styles import HEAD
from restart_jobs import Fault, History, Job, Script

SCRIPT = """
data = torch.utils.data.TensorDataset(torch.full((24, 4), 1234.5), torch.zeros(24, 1))
model = make_model()
optimizer = torch.optim.Adam(model.parameters())
with join() as session:
    outer = atoll.Auto(session, model, optimizer, sync_every=2)
    for epoch in session.epochs(3):
        for x, y in session.batches(data, batch_size=4, private=True):
            log.step(outer, epoch)
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
        for x, y in torch.utils.data.DataLoader(data, 24):
            held_out = float(model(x).sum())
log.end(exact={"files": [one.read_bytes() for one in FOLDER.rglob("*") if one.is_file()]})
"""


def test_a_batch_whose_names_the_validation_reuses_is_not_stored():
    job = Job(Script(text=HEAD + SCRIPT), History(faults=(Fault(kind="kill", at=9),))).run()
    files = job.lives[-1].result["exact"]["files"]
    assert files
    assert not any(struct.pack("<f", 1234.5) * 4 in one for one in files)
