"""Counts an island's inner steps, samples, tokens and losses, and derives its weight from them.

Thread: the user's. Counting a step costs a few additions, whatever the model's size.
"""

from __future__ import annotations

import math
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, NamedTuple

from atoll.errors import MisuseError
from atoll.system.options import one_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    import torch

WEIGHTS = ("samples", "tokens", "progress", "steps", "equal")


@dataclass(frozen=True, slots=True)
class Work:
    """An amount of training."""

    steps: int = 0
    samples: int = 0
    tokens: int = 0

    def __iter__(self) -> Iterator[int]:
        return iter((self.steps, self.samples, self.tokens))

    def __add__(self, more: Work) -> Work:
        return Work(self.steps + more.steps, self.samples + more.samples, self.tokens + more.tokens)

    def __sub__(self, before: Work) -> Work:
        return Work(
            self.steps - before.steps, self.samples - before.samples, self.tokens - before.tokens
        )


class Earlier(NamedTuple):
    """What a half-done run had done without atoll: its steps as rounds, and its epochs."""

    rounds: int = 0
    epochs: int = 0
    is_in_ledger: int = False
    """Whether the ledger counts its epochs as the job's."""

    @property
    def is_apart(self) -> bool:
        """Whether the job's epochs begin after it."""
        return bool(self.rounds or self.epochs) and not self.is_in_ledger

    @property
    def lacks_epochs(self) -> bool:
        """Whether a run that counts epochs cannot know what part of it was done."""
        return self.is_apart and not self.epochs


def seconds_of(every: object) -> float:
    """Parses "60s", "1.5m" or "2h" into seconds. Raises MisuseError for anything else."""
    units = {"s": 1.0, "m": 60.0, "h": 3600.0}
    try:
        if isinstance(every, str) and every[-1:] in units and 0 < float(every[:-1]) < math.inf:
            return float(every[:-1]) * units[every[-1]]
    except ValueError:
        pass
    raise MisuseError(f'every must be a time like "60s", "1.5m" or "2h", not {every!r}')


def progress_weight(tokens: int, steps: int) -> float:
    """Returns tokens^2 / steps: the tokens trained on, times the tokens per step."""
    return tokens * tokens / steps if steps else 0.0


class Tally:
    """Tracks an island's work in total, per round, and since each fragment's last exchange."""

    def __init__(self, fragments: int = 1, weights: str = "samples") -> None:
        """Raises MisuseError unless `weights` is one of WEIGHTS."""
        self._weigh_by = one_of("weights", weights, WEIGHTS)
        self._at_round = Work()
        self._sat_out_at_round = 0
        self._at_exchange = [Work()] * fragments
        self._has_share: dict[int, bool] = {}  # by round
        self._saved: torch.Tensor | None = None
        self.given_weight: float | None = None
        """Replaces the weight of any amount of work."""
        self.steps = self._joined_at = 0
        self.own_steps = self.last_own = 0
        """The steps that it has not sat out, and `steps` after the last of them."""
        self._samples = 0
        self._tokens = 0
        self.sample_weight = 1.0
        """What a sample adds to the weight, if that goes by samples."""
        self.newest = 0
        """The samples of the last batch."""
        self.resumed = Work()
        """The running round's work before the job was stopped, until it has been staged."""
        self._at_step = 0, 0  # samples and tokens
        self._losses = 0
        self._loss: torch.Tensor | float = 0.0

    def step(self, loss: torch.Tensor | float | None, *, is_sat_out: bool = False) -> None:
        """Counts one inner step and its loss, or a step that is another island's turn."""
        self.steps += 1
        if not is_sat_out:
            self.own_steps, self.last_own = self.own_steps + 1, self.steps
        self._at_step = self._samples, self._tokens
        if loss is not None:
            self._losses += 1
            # The sum stays a tensor, because reading it would wait for the accelerator.
            self._loss = self._loss + (loss.detach() if hasattr(loss, "detach") else loss)

    def drew(self, samples: int, tokens: int) -> None:
        """Counts a batch that was handed to the training loop."""
        self._samples += samples
        self._tokens += tokens
        self.newest = samples

    def drop_batches(self) -> None:
        """Forgets the batches that no step has trained on."""
        self._samples, self._tokens = self._at_step

    def resume(self, work: Work) -> None:
        """Counts `work` as done in the round that begins next."""
        self.resumed = work
        self._at_exchange = [mark - work for mark in self._at_exchange]

    @property
    def now(self) -> Work:
        return Work(self.steps, self._samples, self._tokens)

    def take_loss(self) -> torch.Tensor | float:
        """Returns the mean loss since the last call, still on its device, or NaN if there was
        none."""
        mean = self._loss / self._losses if self._losses else math.nan
        self._loss, self._losses = 0.0, 0
        return mean

    def give_weight(self, weight: float | None) -> None:
        """Sets `given_weight`."""
        self.given_weight = weight

    def weigh_samples(self, weight: float) -> None:
        """Sets `sample_weight`."""
        self.sample_weight = weight

    def drop_unsent(self) -> None:
        """Forgets the work that has not been sent."""
        self._at_exchange = [self.now] * len(self._at_exchange)

    def drop_work(self) -> None:
        """Forgets the work that has not been sent, and the island's data shares."""
        self.drop_unsent()
        self._has_share.clear()
        self.resumed = Work()
        self._joined_at = self.steps
        self.take_loss()

    @property
    def has_stepped(self) -> bool:
        """Whether the island has taken a step since it last joined."""
        return self.steps > self._joined_at

    def begin_round(self) -> None:
        self._at_round = self.now - self.resumed
        self._sat_out_at_round = self.steps - self.own_steps

    @property
    def steps_in_round(self) -> int:
        return self.steps - self._at_round.steps

    @property
    def own_steps_in_round(self) -> int:
        sat_out = self.steps - self.own_steps - self._sat_out_at_round
        return self.steps_in_round - sat_out

    @property
    def weighs_by_data(self) -> bool:
        """Whether the average counts the island by its samples or its tokens."""
        return self._weigh_by in ("samples", "tokens") and self.given_weight is None

    @property
    def in_round(self) -> Work:
        return self.now - self._at_round

    def trained(self, *, has_data: bool) -> int:
        """Returns the samples trained in the running round, or the steps without a data set."""
        return self._samples - self._at_round.samples if has_data else self.steps_in_round

    def record_share(self, round_: int, has_share: bool) -> None:
        self._has_share[round_] = has_share
        self._has_share.pop(round_ - 3, None)

    def has_share(self, round_: int) -> bool:
        """Returns whether the island had a data share in `round_`, one of the last three."""
        return self._has_share.get(round_, False)

    def steps_since(self, fragment: int) -> range:
        """Returns the steps since the fragment's last exchange."""
        return range(self._at_exchange[fragment].steps, self.steps)

    def take_weight(self, fragment: int, *, has_data: bool, in_turns: bool = False) -> float:
        """Returns the weight of the work since the fragment's last exchange, and resets it.

        N islands that take turns lengthen their steps N times, and count by all steps that they
        have taken or sat out. Their average is then the sum of the steps, whoever has taken which.
        """
        done, self._at_exchange[fragment] = self.now - self._at_exchange[fragment], self.now
        self.resumed = Work()
        if self.given_weight is not None:
            return self.given_weight if done.steps else 0.0
        match "steps" if in_turns else self._weigh_by:
            case "samples" if has_data:
                return done.samples * self.sample_weight
            case "tokens" if has_data:
                return float(done.tokens)
            case "progress":
                return progress_weight(done.tokens or done.steps, done.steps)
            case "equal":
                return 1.0 if done.steps else 0.0
            case _:
                return float(done.steps)

    def restore_weight(self, fragment: int) -> None:
        """Restores the running round's work after its exchange has failed."""
        self._at_exchange[fragment] = self._at_round

    def checkpoint_tensor(self, round_: int) -> torch.Tensor:
        """Returns the work since each fragment's exchange, for a checkpoint to save or
        overwrite."""
        import torch

        since = [astuple(self.now - mark) for mark in self._at_exchange]
        self._saved = torch.tensor([(int(self.has_share(round_ - 1)), 0, 0), *since], device="cpu")
        return self._saved

    def restore(self, round_: int) -> None:
        """Loads the counts that a checkpoint wrote into the last `checkpoint_tensor`."""
        if self._saved is not None:
            had_share, *since = self._saved.tolist()
            self.record_share(round_ - 1, bool(had_share[0]))
            self._at_exchange = [self.now - Work(*done) for done in since]
