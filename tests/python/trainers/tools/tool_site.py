"""A site's folder for LLaMA-Factory, ms-swift or axolotl: a tiny model, data and the tool's YAML.

As a program it prints the held-out loss of the model, and of each adapter or model that follows.
"""

import json
import random
import sys
from pathlib import Path

import yaml

EPOCHS, RATE, WARMUP = 2, 5e-3, 0.1
WORDS = ["one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"]
COMMANDS = {
    "llamafactory": ["llamafactory-cli", "train"],
    "ms-swift": ["swift", "sft"],
    "axolotl": ["axolotl", "train"],
}

# Plugins lift what needs a GPU. ms-swift packs only for flash attention, though Transformers' own
# tells packed samples apart by their positions too. axolotl's DDP puts the model on a GPU.
PLUGINS = {
    "ms-swift": """
from swift.arguments import SftArguments

SftArguments._check_padding_free = lambda self: setattr(self, "padding_free", True)
""",
    "axolotl": """
from axolotl.integrations.base import BasePlugin

class OnCpu(BasePlugin):
    def load_datasets(self, cfg, preprocess=False):
        cfg.device_map = None
""",
}


def texts(count, seed):
    """Each text counts on from a random word."""
    draws = random.Random(seed)
    runs = [(draws.randrange(10), draws.randrange(4, 12)) for _ in range(count)]
    return [[WORDS[(first + at) % 10] for at in range(length)] for first, length in runs]


def save_model(folder):
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    special = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    numbers = {word: at for at, word in enumerate([*special.values(), *WORDS])}
    tokenizer = Tokenizer(models.WordLevel(numbers, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
    file = folder / "tokenizer_config.json"  # Releases before 5 know only this name.
    file.write_text(file.read_text().replace("TokenizersBackend", "PreTrainedTokenizerFast"))
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1}
    config = LlamaConfig(
        vocab_size=len(numbers), num_attention_heads=2, initializer_range=0.2, **sizes
    )
    LlamaForCausalLM(config).save_pretrained(folder)


def config_of(tool, model, accumulate):
    common = {"output_dir": "out", "learning_rate": RATE, "warmup_ratio": WARMUP, "lora_alpha": 16}
    common |= {"gradient_accumulation_steps": accumulate, "logging_steps": 5, "bf16": False}
    common |= {"save_steps": 10, "save_total_limit": 2}
    trainer = {"num_train_epochs": EPOCHS, "per_device_train_batch_size": 1, "report_to": "none"}
    trainer |= {"lr_scheduler_type": "cosine", "packing": True, "lora_rank": 8, "use_cpu": True}
    if tool == "llamafactory":
        own = {"model_name_or_path": model, "stage": "sft", "do_train": True, "template": "empty"}
        own |= {"finetuning_type": "lora", "dataset": "count", "dataset_dir": ".", "cutoff_len": 32}
        return common | trainer | own
    if tool == "ms-swift":
        own = {"model": model, "model_type": "llama", "template": "default", "tuner_type": "lora"}
        own |= {"dataset": ["data.jsonl"], "max_length": 32, "use_chat_template": False}
        own |= {"external_plugins": ["on_cpu.py"], "torch_dtype": "float32", "fp16": False}
        return common | trainer | own | {"add_version": False, "check_model": False, "use_hf": True}
    own = {"base_model": model, "adapter": "lora", "lora_r": 8, "lora_target_linear": True}
    own |= {"datasets": [{"path": "data.jsonl", "type": "completion", "field": "output"}]}
    own |= {"sequence_len": 32, "sample_packing": True, "micro_batch_size": 1, "tf32": False}
    own |= {"num_epochs": EPOCHS, "optimizer": "adamw_torch", "lr_scheduler": "cosine"}
    own |= {f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o")}  # They need a GPU.
    own |= {"plugins": ["on_cpu.OnCpu"]}
    return common | own | {"auto_resume_from_checkpoints": True, "dataset_num_proc": 1}


def make_site(folder, tool, model, accumulate):
    folder.mkdir()
    rows = ({"instruction": one[0], "output": " ".join(one[1:])} for one in texts(800, seed=0))
    (folder / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    columns = {"prompt": "instruction", "response": "output"}
    info = {"count": {"file_name": "data.jsonl", "columns": columns}}
    (folder / "dataset_info.json").write_text(json.dumps(info))
    (folder / "on_cpu.py").write_text(PLUGINS.get(tool, ""))
    (folder / "lora.yaml").write_text(yaml.safe_dump(config_of(tool, str(model), accumulate)))
    return folder


def checkpoints(site):
    """Returns the tool's complete checkpoints by their steps."""
    folders = (one.parent for one in site.glob("out/checkpoint-*/trainer_state.json"))
    return {int(one.name.rpartition("-")[2]): one for one in folders}


def adapter_of(site):
    """ms-swift's result is its last checkpoint."""
    has_result = (site / "out" / "adapter_model.safetensors").exists()
    return site / "out" if has_result else max(checkpoints(site).items())[1]


def print_losses(model, *adapters):
    sys.modules["atoll"] = sys.modules["torchao"] = None
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    held_out = [" ".join(one[:4]) for one in texts(100, seed=1)]
    ids = AutoTokenizer.from_pretrained(model)(held_out, return_tensors="pt")["input_ids"]
    for adapter in (None, *adapters):
        is_whole = adapter is not None and not (adapter / "adapter_config.json").exists()
        loaded = AutoModelForCausalLM.from_pretrained(adapter if is_whole else model)
        loaded = PeftModel.from_pretrained(loaded, adapter) if adapter and not is_whole else loaded
        print(loaded(ids, labels=ids).loss.item())


if __name__ == "__main__":
    print_losses(*map(Path, sys.argv[1:]))
