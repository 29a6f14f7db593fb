"""Scripts that cannot work as they are."""

from script_run import mlp, regression, script
from scripts_loaders import fit, lightning_module
from scripts_weights import constrained
from torch.nn.functional import normalize
from torch.utils.data import DataLoader, Subset


@script(
    trainer="Lightning",
    says="Subset now has 768 samples.* give the loader a batch_sampler",
    lines="the data set, both lengths, and that a batch sampler helps",
)
def growing_data(run):
    """A data set that grows between epochs"""
    data = Subset(regression().train, range(64))

    class Module(lightning_module(run, mlp())):
        def on_train_epoch_start(self):
            data.indices = range(768 if self.current_epoch else 64)

    fit(run, Module(), DataLoader(data, run.batch, shuffle=True), max_epochs=2)


@script(
    says=r"changes 0.weight after the optimizer's step.* project=",
    fails=False,
    lines="the tensor and `project=`, in a warning",
)
def unnamed_norm(run):
    """A norm after each step, without `project=`"""
    run.kills, model = False, mlp()
    weight = model[0].weight
    constrained(run, regression(), model, lambda: weight.copy_(normalize(weight)), is_passed=False)
    return model, 0
