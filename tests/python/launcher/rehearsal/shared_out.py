"""A run of 40 steps of 16 rows whose model sleeps: `shared_out.py STACK`. It saves under $OUT."""

import os
import sys
import time

import torch

ROW_S = 0.004
stack, rows = sys.argv[1], torch.randn(320, 4, generator=torch.Generator().manual_seed(0))
sys.modules |= dict.fromkeys(("deepspeed", "peft", "torchao"))  # They take seconds to import.


class Model(torch.nn.Linear):
    def forward(self, x, labels=None):
        time.sleep(ROW_S * len(x))
        return {"loss": (super().forward(x) - x).square().mean()}


model = Model(4, 4)
if stack == "trainer":
    from transformers import Trainer, TrainingArguments

    data = [{"x": x, "labels": x} for x in rows]
    options = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 2, "use_cpu": True}
    options |= {"eval_strategy": "steps", "eval_steps": 15, "save_strategy": "epoch"}
    arguments = TrainingArguments(os.environ["OUT"], num_train_epochs=2, report_to=[], **options)
    Trainer(model, arguments, train_dataset=data, eval_dataset=data[:48]).train()
elif stack == "lightning":
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Module(lightning.LightningModule):
        def training_step(self, x):
            return self.model(x)["loss"]

        def validation_step(self, x):
            self.log("val_loss", self.model(x)["loss"])

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    (module := Module()).model = model
    saver = ModelCheckpoint(os.environ["OUT"], "{step}", every_n_train_steps=20, save_top_k=-1)
    options = {"val_check_interval": 0.5, "accelerator": "cpu", "logger": False}
    loaders = torch.utils.data.DataLoader(rows, 16), torch.utils.data.DataLoader(rows[:48], 8)
    lightning.Trainer(max_epochs=2, callbacks=saver, **options).fit(module, *loaders)
else:
    import atoll

    session, inner = atoll.join(), torch.optim.Adam(model.parameters())
    outer = atoll.Auto(session, model, inner)
    for x in session.batches(rows, global_batch_size=16, epochs=2):
        model(x)["loss"].backward()
        inner.step()
        inner.zero_grad()
        outer.step()
    session.close()
with open(os.environ["OUT"] + ".ends", "a") as file:
    print("the code after the loop", file=file)
