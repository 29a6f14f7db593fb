"""Works like `policy_updates.py`, with ms-swift's GRPO.

With `dynamic_sample` a third of the prompts earn no reward. Each island appends the numbers of the
prompts that it generates for to a file with its name, a line for each generation.
"""

import json
import sys
from pathlib import Path
from unittest import mock

import transformers
from swift.arguments import RLHFArguments
from swift.pipelines import rlhf_main
from swift.rewards import ORM, orms
from swift.rlhf_trainers import GRPOTrainer

sys.path.append(str(Path(__file__).parents[1]))
import policy_updates as policy
from policy_updates import GROUP, ISLAND, LONG, RATE, STEPS


class Reward(ORM):
    def __call__(self, completions, number, is_dead, trainer_state, **_):
        ids = [[int(word[1:]) for word in text.split()] + [policy.END] for text in completions]
        with Path(self.notes).open("a") as file:
            print(json.dumps([trainer_state.global_step, number[::GROUP]]), file=file)
        return [value * (not dead) for value, dead in zip(policy.reward(ids), is_dead, strict=True)]


def generate(model, **arguments):
    return {"sequences": policy.generate(model, **arguments)}


def update_of(callbacks, **arguments):
    is_dynamic = arguments.get("dynamic_sample", False)
    Reward.notes = f"{ISLAND if callbacks else 'alone'}-{'dynamic' if is_dynamic else 'other'}"
    policy.tokenizer_of().save_pretrained(model := policy.saved_model(0))
    with (own := Path(f"{model}.jsonl")).open("w") as file:
        for number, prompt in enumerate(policy.prompts_of(4 * STEPS)["prompt"]):
            row = {"number": number, "is_dead": is_dynamic and not number % 3}
            print(json.dumps(row | {"messages": [{"role": "user", "content": prompt}]}), file=file)
    data = str(own.replace(f"{is_dynamic}.jsonl"))  # Each row gets the file's name.
    usual = {"model": model, "model_type": "llama", "template": "default", "dataset": [data]}
    usual |= {"use_chat_template": False, "check_model": False, "use_hf": True, "use_cpu": True}
    usual |= {"rlhf_type": "grpo", "reward_funcs": ["own"], "tuner_type": "full", "beta": 0.0}
    usual |= {"torch_dtype": "float32", "fp16": False, "bf16": False, "report_to": ["none"]}
    usual |= {"optim": "sgd", "learning_rate": RATE, "lr_scheduler_type": "constant"}
    usual |= {"max_grad_norm": 0, "weight_decay": 0.0, "gradient_checkpointing": False}
    usual |= {"per_device_train_batch_size": GROUP, "gradient_accumulation_steps": 2}
    usual |= {"num_generations": GROUP, "max_completion_length": LONG, "max_steps": STEPS}
    usual |= {"save_strategy": "no", "dataloader_num_workers": 0, "output_dir": f"out-{ISLAND}"}
    results, train = [], GRPOTrainer.train

    def measured(trainer, *args, **kwargs):
        for callback in callbacks:
            trainer.add_callback(callback)
        before = policy.weights_of(trainer.model)
        train(trainer, *args, **kwargs)
        results.extend([policy.weights_of(trainer.model) - before, trainer.state.global_step])
        if callbacks and arguments.get("sync_ref_model"):
            moved = policy.weights_of(trainer.ref_model) - before
            Path(f"{ISLAND}-reference").write_text(json.dumps(moved.tolist()))

    with (
        mock.patch.object(GRPOTrainer, "train", measured),
        mock.patch.object(transformers.LlamaForCausalLM, "generate", generate),
    ):
        rlhf_main(RLHFArguments(**usual | arguments))
    return results


if __name__ == "__main__":
    orms["own"] = Reward
    policy.main(json.loads(sys.argv[1]), update_of)
