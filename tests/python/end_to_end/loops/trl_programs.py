"""Draws scripts for TRL's trainers, with the choices of `transformers_programs`."""

from __future__ import annotations

import datasets
import transformers_programs
from loop_programs import Draw, Program, Setting
from transformers_programs import Task

datasets.disable_progress_bars()

_MODEL = """\
import copy, datasets, tokenizers, transformers, trl
words = {"<end>": 0, "<pad>": 1} | {f"w{number}": number for number in range(2, 80)}
core = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "<end>"))
core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=core, eos_token="<end>", pad_token="<pad>")
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
    vocab_size=80, num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=2))
def parts_with(rows, held_out=4, **more):
    data, some = map(datasets.Dataset.from_list, (rows, rows[:held_out]))
    return dict(train_dataset=data, eval_dataset=some, processing_class=tokenizer, **more)
"""
"""A sample's first token is its row plus 10."""

_SFT = """\
def rows_of(inputs):
    return inputs["input_ids"][:, 0] - 10
Base, Arguments = trl.SFTTrainer, trl.SFTConfig
parts = parts_with([dict(input_ids=[10 + row, *[2] * (2 + row % 3)]) for row in range(ROWS)])
begins(model)
"""
_DPO = """\
def rows_of(inputs):
    return inputs["input_ids"][:, 0].chunk(2)[0] - 10
Base, Arguments = trl.DPOTrainer, trl.DPOConfig
rows = [dict(prompt=f"w{10 + row}", chosen=" w2 w2", rejected=" w3 w3") for row in range(ROWS)]
parts = parts_with(rows, ref_model=copy.deepcopy(model))
begins(model)
"""
_GRPO = """\
def rows_of(inputs):
    return None
def reward(completion_ids, row, trainer_state, **_):
    if model.training:
        trains(epoch_of(trainer_state.global_step), trainer_state.global_step, row[::2])
    return [ids[0] / 80 for ids in completion_ids]
Base, Arguments = trl.GRPOTrainer, trl.GRPOConfig
rows = [dict(prompt=f"w{10 + row}", row=row) for row in range(ROWS)]
parts = parts_with(rows, reward_funcs=reward)
"""
"""Its weights follow random completions, so it does not say where they begin."""

_SMALL = "gradient_checkpointing=False"
_TASKS = {
    "SFT": Task(text=_MODEL + _SFT, arguments=_SMALL),
    "DPO": Task(text=_MODEL + _DPO, arguments=_SMALL),
    "GRPO": Task(
        text=_MODEL + _GRPO,
        arguments=f"{_SMALL}, num_generations=2, max_completion_length=1, beta=0.0",
        in_order="shuffle_dataset=False",
        group=2,
    ),
}


def drawn(draw: Draw, setting: Setting) -> Program:
    task = _TASKS[draw("trainer", "SFT", "DPO", "GRPO", p=0.6)]
    return transformers_programs.drawn(draw, setting, task)
