"""An unchanged script of sentence-transformers: `embedding_island.py MODEL KIND`.

It notes the texts of each training batch, its last evaluation, and the weights with which it ends.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import sentence_transformers as st
import sites
from datasets import Dataset, DatasetDict
from sentence_transformers import cross_encoder, sparse_encoder
from sentence_transformers import sentence_transformer as dense

folder, kind = sys.argv[1:]
name = f"{os.environ.get('ATOLL_ISLAND', 'plain')}.{os.environ.get('RANK', '0')}"
WORDS = ["one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"]


def spelled(number):
    return " ".join(WORDS[int(digit)] for digit in f"{number:03}")


def rows(first, count, **more):
    numbers = range(first, first + count)
    columns = {"a": [*map(spelled, numbers)], "b": [spelled(n % 40) for n in numbers]}
    return Dataset.from_dict(columns | {key: [*map(one, numbers)] for key, one in more.items()})


options = {}
if kind == "cross":
    model, library = st.CrossEncoder(folder, num_labels=1), cross_encoder
    data = rows(0, 256, label=lambda n: float(n % 2))
    loss = cross_encoder.losses.BinaryCrossEntropyLoss(model)
    trainer, arguments = st.CrossEncoderTrainer, st.CrossEncoderTrainingArguments
elif kind == "sparse":
    model, data = st.SparseEncoder(folder), rows(0, 256)
    ranking = sparse_encoder.losses.SparseMultipleNegativesRankingLoss(model)
    loss = sparse_encoder.losses.SpladeLoss(model, ranking, document_regularizer_weight=1e-4)
    trainer, arguments = st.SparseEncoderTrainer, st.SparseEncoderTrainingArguments
else:
    model = st.SentenceTransformer(folder)
    trainer, arguments = st.SentenceTransformerTrainer, st.SentenceTransformerTrainingArguments
    if kind == "labels":
        data = rows(0, 256, label=lambda n: n % 4).remove_columns("b")
        loss, options = dense.losses.BatchAllTripletLoss(model), {"batch_sampler": "group_by_label"}
    else:
        data = DatasetDict(pairs=rows(0, 160), classes=rows(160, 96, label=lambda n: n % 3))
        loss = {
            "pairs": dense.losses.MultipleNegativesRankingLoss(model),
            "classes": dense.losses.SoftmaxLoss(model, 16, 3),
        }
        options = {"batch_sampler": "no_duplicates", "multi_dataset_batch_sampler": kind}


class Noting(trainer):
    def training_step(self, model, inputs, *args, **kwargs):
        sites.before_step(self.state.global_step)
        ids = next(
            value for key, value in inputs.items() if key.endswith("input_ids") or key == "a"
        )
        with open(f"{name}.batches", "a") as file:
            print(json.dumps(ids if isinstance(ids, list) else ids.tolist()), file=file)
        return super().training_step(model, inputs, *args, **kwargs)


usual = {"num_train_epochs": 2, "per_device_train_batch_size": 4, "learning_rate": 1e-3}
usual |= {"use_cpu": True, "report_to": "none", "save_strategy": "no", "disable_tqdm": True}
sites.before_training()
usual |= {"eval_strategy": "epoch", "per_device_eval_batch_size": 16}
config = arguments(f"out-{name}", **usual, **options)
(noting := Noting(model, config, train_dataset=data, eval_dataset=data, loss=loss)).train()
logged = {key: value for line in noting.state.log_history for key, value in line.items()}
evaluated = {key: logged[key] for key in logged if key.startswith("eval") and key.endswith("loss")}
Path(f"{name}.losses").write_text(json.dumps(evaluated))
modules = [model, *(loss.values() if isinstance(loss, dict) else [loss])]
weights = b"".join(p.detach().numpy().tobytes() for one in modules for p in one.parameters())
Path(f"{name}.weights").write_text(hashlib.sha256(weights).hexdigest())
