"""Builds stand-ins for the two models and the data set that most of TRL's trainer tests download.

    python bench/python/suites/hub_stand_ins.py CHECKOUT FOLDER

Give FOLDER to `library_suites.py --hub`. The rows come from the checkout's own generator. The
models have TRL's sizes and its chat template for Qwen2.5, but a vocabulary of at most 1,000 tokens.
So they train faster, and a test that names a token's id fails alone too.
"""

import argparse
import runpy
from importlib import resources
from pathlib import Path
from unittest import mock

import datasets
import torch
import transformers
import yaml

OWNER = "trl-internal-testing"


def write_data(checkout: Path, folder: Path) -> list[str]:
    """Writes what the generator would push, and returns the rows as texts."""
    configs, texts = [], []

    def write(splits: datasets.DatasetDict, _: str, config_name: str) -> None:
        files = [{"split": name, "path": f"{config_name}/{name}.parquet"} for name in splits]
        configs.append({"config_name": config_name, "data_files": files})
        for file in files:
            splits[file["split"]].to_parquet(folder / file["path"])
        texts.extend(map(str, splits["train"]))

    generate = runpy.run_path(str(checkout / "scripts/generate_zen_dataset.py"))["main"]
    with mock.patch.object(datasets.DatasetDict, "push_to_hub", write):
        generate(test_size=0.1, push_to_hub=True, repo_id="")
    (folder / "README.md").write_text(f"---\n{yaml.safe_dump({'configs': configs})}---\n")
    return texts


def write_models(texts: list[str], folder: Path) -> None:
    tokenizer = transformers.Qwen2Tokenizer().train_new_from_iterator(
        texts, vocab_size=1000, new_special_tokens=["<|im_start|>", "<|im_end|>"]
    )
    tokenizer.eos_token, tokenizer.pad_token = "<|im_end|>", "<|endoftext|>"
    tokenizer.chat_template = (resources.files("trl") / "chat_templates/qwen2_5.jinja").read_text()
    sizes = {"num_attention_heads": 4, "num_key_value_heads": 2, "num_hidden_layers": 2}
    sizes |= {"intermediate_size": 32, "vocab_size": len(tokenizer)}
    torch.manual_seed(0)
    for kind, own in (
        (transformers.Qwen2ForCausalLM, {"hidden_size": 8}),
        (transformers.Qwen2ForSequenceClassification, {"hidden_size": 16, "num_labels": 1}),
    ):
        model = kind(transformers.Qwen2Config(**sizes, **own)).to(torch.bfloat16)
        for part in (model, tokenizer):
            part.save_pretrained(folder / f"tiny-{kind.__name__}-2.5")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("checkout", type=Path)
    parser.add_argument("folder", type=Path)
    options = parser.parse_args()
    owner = options.folder / OWNER
    write_models(write_data(options.checkout, owner / "zen"), owner)
