"""The recipe of `run_clm.py` in transformers' examples: a new GPT-2 on blocks of joined texts.

The texts are the topics of Python's own help, as bytes.
"""

import sys
import tempfile
from pydoc_data.topics import topics

import torch
import transformers

seed, batch_size = int(sys.argv[1]), 8 // int(sys.argv[2])
transformers.set_seed(seed)
text = torch.tensor([*"".join(topics.values()).encode()[:192_000]])
blocks = [{"input_ids": block, "labels": block} for block in text.view(-1, 64)]
sizes = {"vocab_size": 256, "n_positions": 64, "n_embd": 64, "n_layer": 2, "n_head": 4}
model = transformers.GPT2LMHeadModel(
    transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
)
with tempfile.TemporaryDirectory() as folder:
    arguments = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=batch_size,
        num_train_epochs=2,
        learning_rate=2e-3,
        seed=seed,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        transformers.default_data_collator,
        train_dataset=[block for at, block in enumerate(blocks) if at % 20],
        eval_dataset=blocks[::20],
    )
    trainer.train()
    print(f"held-out loss {trainer.evaluate()['eval_loss']:.4f}")
