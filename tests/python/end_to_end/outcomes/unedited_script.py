"""A Trainer's script that knows nothing of atoll: `unedited_script.py BASE LEARNING_RATE`.

TRAITS names its habits. It appends what it does to the file NOTES, and so does its stand-in for the
Hub, which answers in this process.
"""

import json
import os
import random
import sys
import time

import httpx2
import huggingface_hub
import torch
from torch import nn
from transformers import PretrainedConfig, Trainer, TrainerCallback, TrainingArguments

sys.modules.pop("atoll.elastic.island", None)  # A fork has it, and would count as joined.
base, rate = int(sys.argv[1]), float(sys.argv[2])
traits, island = os.environ["TRAITS"].split(","), os.environ["ATOLL_ISLAND"]
STEPS = int(os.environ.get("STEPS", 60))


def note(kind, **fields):
    with open(os.environ["NOTES"], "a") as file:
        print(json.dumps({"kind": kind, "island": island, "pid": os.getpid(), **fields}), file=file)


def hub(request):
    path, url = request.url.path, f"{huggingface_hub.constants.ENDPOINT}/me/model"
    if "/preupload/" in path:
        files = json.loads(request.read())["files"]
        modes = [{**one, "uploadMode": "regular", "shouldIgnore": False} for one in files]
        return httpx2.Response(200, json={"files": modes})
    if "/commit/" in path:
        if (is_final := b"End of training" in request.read()) and "dies in its upload" in traits:
            os.kill(os.getpid(), 9)
        note("push", is_final=is_final)
    return httpx2.Response(200, json={"url": url, "commitUrl": f"{url}/commit/1", "commitOid": "1"})


huggingface_hub.set_client_factory(lambda: httpx2.Client(transport=httpx2.MockTransport(hub)))
huggingface_hub.constants.HF_HUB_DISABLE_XET = True

if "changes its folder" in traits:
    os.makedirs(own := f"outputs/{time.time_ns()}")
    os.chdir(own)
names = ["sport", "politics", "science", "travel", "food", "music", "cars", "health"]
order = list(names)
if "numbers its labels at random" in traits:
    random.shuffle(order)
if "lists its labels as its disk does" in traits and island == "island-1":
    order.reverse()
rows = [{"word": i % 8, "labels": order.index(names[i % 8])} for i in range(240)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.config = PretrainedConfig()
        self.words = nn.Embedding(16, 8)  # No sample has the last words, so they show the base.
        self.frozen = nn.Parameter(torch.zeros(8, 8), requires_grad=False)

    def forward(self, word, labels):
        time.sleep(1 if os.path.exists(os.environ["NOTES"] + ".slow") else 0.02)
        return {"loss": nn.functional.cross_entropy(self.words(word) + self.frozen[word], labels)}


class Habits(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        note("step", step=state.global_step, rate=rate)
        if "folds weights into frozen ones" in traits and state.global_step % 7 == 0:
            model.frozen.data += model.words.weight.data[:8] / 10
        if "has a slow callback" in traits and state.global_step == 20:
            time.sleep(float(os.environ["SLOW_S"]))


torch.manual_seed(base)
model = Net().to(getattr(torch, os.getenv("WEIGHTS", "float32")))
publishes, way = "publishes" in traits, os.getenv("OPTIMIZER", "fused")
first = model.words.weight[8:].clone()
arguments = TrainingArguments(
    f"out-{island}",
    max_steps=STEPS,
    learning_rate=rate,
    optim="adamw_torch_fused" if way == "fused" else "adamw_torch",
    logging_steps=10,
    save_strategy="steps" if publishes else "no",
    save_steps=25,
    report_to=["tensorboard"] * publishes,
    push_to_hub=publishes,
    hub_model_id="me/model",
    disable_tqdm=True,
    use_cpu=True,
)
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Habits()])
try:
    trainer.train()
finally:
    note("finally")
if publishes:
    trainer.push_to_hub()
guesses = (model.words.weight[:8] + model.frozen).argmax(1).tolist()
note(
    "end",
    is_complete=trainer.state.global_step == STEPS,
    is_right=[order[guess] for guess in guesses] == names,
    is_of_base=torch.allclose(model.words.weight[8:], first, atol=0.05),
    weights=[one.tolist() for one in model.parameters()],
)
