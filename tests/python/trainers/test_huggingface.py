"""The example with transformers' own Trainer, as a user runs it: two islands, and one that dies."""

import re

import pytest
from trainer_job import EXAMPLES, load, needs

SCRIPT = EXAMPLES / "train_hf.py"

pytestmark = needs("transformers", "accelerate")


def test_two_islands_end_with_equal_parameters(start):
    """43 steps are 10 rounds of 4, and the trainer stops at the end of the last one."""
    job = start(SCRIPT, "--steps", "43", "--sync-every", "4", "--accumulate", "2")
    losses = job.check_equal_ends(rounds=10)
    assert 3 < losses[0] < 5  # log 64 = 4.2 per step, regardless of accumulation
    assert losses[-1] < losses[0]
    # Each island shuffles differently, so their gradients differ.
    texts = [(job.folder / f"island-{number}.log").read_text() for number in range(2)]
    grads = [re.findall(r"'grad_norm': '([\d.e-]+)'", text) for text in texts]
    assert grads[0] != grads[1]
    assert len(grads[0]) == len(grads[1]) == 10


def test_one_island_is_killed_and_the_other_trains_to_the_end(start):
    job = start(SCRIPT, "--steps", "120", "--sync-every", "4", options="--max-restarts 0")
    job.check_survives_a_kill(rounds=30)


def test_a_checkpoint_is_exported_and_loaded(start, tmp_path, capsys):
    """transformers loads the output of `atoll export` with the job's exact parameters."""
    from atoll_launcher.main import main

    example = load(SCRIPT)
    run, base, to = (str(tmp_path / name) for name in ("run", "base", "to"))
    job = start(SCRIPT, "--steps", "12", "--sync-every", "4", ATOLL_CHECKPOINT_URL=run)
    fresh = example.make_model()
    fresh.save_pretrained(base)
    assert job.wait() == 0, job.log()
    assert main(["export", run, "--to", to, "--model", base]) == 0, capsys.readouterr()
    loaded = example.LlamaForCausalLM.from_pretrained(to)
    assert [(3, example.digest_of(loaded))] == job.ends("island-0")
    assert example.digest_of(loaded) != example.digest_of(fresh)


def test_a_schedule_resumes_at_the_jobs_step(tmp_path):
    """The second run resumes from a checkpoint after 2 of 4 rounds."""
    from transformers import Trainer, TrainingArguments

    from atoll.trainers.huggingface import AtollCallback

    example = load(SCRIPT)
    rates = []
    for steps in (8, 16):
        settings = {"checkpoint_url": str(tmp_path / "run"), "checkpoint_every": 1}
        args = TrainingArguments(
            **{"output_dir": str(tmp_path), "max_steps": steps, "learning_rate": 1.0},
            **{"logging_steps": 1, "save_strategy": "no", "report_to": "none"},
            **{"per_device_train_batch_size": 2, "use_cpu": True, "disable_tqdm": True},
            max_grad_norm=1e-9,  # so that such a rate does no harm
        )
        callback = AtollCallback(sync_every=4, settings=settings)
        model, data = example.make_model(), example.Counting()
        trainer = Trainer(model, args, train_dataset=data, callbacks=[callback])
        trainer.train()
        assert callback.rounds.method.round == steps // 4
        rates.append([log["learning_rate"] for log in trainer.state.log_history[:-1]])
    assert rates[0] == pytest.approx([(8 - step) / 8 for step in range(8)])
    assert rates[1] == pytest.approx([(16 - step) / 16 for step in range(8, 16)])


def test_the_best_model_stays(tmp_path):
    """The largest loss counts as best here, so the best model is an early one."""
    from transformers import Trainer, TrainingArguments

    from atoll.trainers.huggingface import AtollCallback

    example = load(SCRIPT)
    args = TrainingArguments(
        **{"output_dir": str(tmp_path), "max_steps": 12, "learning_rate": 3e-3},
        **{"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "report_to": "none"},
        **{"load_best_model_at_end": True, "greater_is_better": True, "use_cpu": True},
    )
    data = [example.Counting()[index] for index in range(8)]
    callback = AtollCallback(sync_every=4, overlap="delayed")
    trainer = Trainer(
        example.make_model(), args, train_dataset=data, eval_dataset=data, callbacks=[callback]
    )
    trainer.train()
    assert trainer.state.best_global_step < 12
    assert trainer.evaluate()["eval_loss"] == pytest.approx(trainer.state.best_metric)
