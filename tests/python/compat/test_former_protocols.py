"""A program's own state, with only the members that release 0.5 asked for, is still stored."""

import torch

import atoll
from atoll.storage.checkpoint.write import Snapshot
from atoll.system.compat.former_protocols import complete_method, complete_state


class Counter:
    lineage, beginning, counts = "", None, "step"

    def __init__(self):
        self.round, self.total = 0, torch.zeros(2)

    def snapshot(self):
        groups = {"parameters": {"total": self.total.clone()}}
        return Snapshot(round=self.round, op_number=0, values={"step": self.round}, groups=groups)

    def restoring(self, values):
        return {"parameters": {"total": self.total}}

    def restored(self, values):
        self.round = values["step"]

    def own_snapshot(self):
        return None


def test_a_programs_own_state_is_saved_and_restored(tmp_path):
    settings = {"metrics_port": -1, "checkpoint_url": str(tmp_path)}
    for expected in (1, 2):
        with atoll.join(settings) as session:
            session.enter(state := Counter()).restore()
            state.round += 1
            state.total += 1
            session.step_over(session.view.epoch)
        assert (state.round, state.total.tolist()) == (expected, [expected] * 2)
        assert state.lineage


def test_the_objects_of_atoll_lack_nothing():
    model = torch.nn.Linear(2, 1)
    with atoll.join({"metrics_port": -1}) as session:
        feed = atoll.DiLoCo(session, model, torch.optim.SGD(model.parameters())).rounds_feed
        assert complete_method(feed) is feed
        assert complete_state(feed.saved) is feed.saved
