"""Streams of `datasets` and torchdata yield each sample once when readers take over mid-shard."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from atoll.data.shards.feed import ShardFeed
from atoll.data.shards.items import Item, Opened, Unopened, merge_pieces, unread
from atoll.data.shards.source import Shards, shards_of

SHARDS, ROWS = 3, 200


def read_all(source: Shards, kept: list[int]) -> list[Any]:
    """Reads a stream with a succession of readers, and returns all samples.

    `kept` holds the number of samples that each reader delivers before it is lost.
    """
    items: tuple[Item, ...] = (Unopened(0, source.count),)
    samples: list[Any] = []
    for wanted in [*kept, SHARDS * ROWS]:
        feed = ShardFeed(source, seed=0, chunk=7, ahead=40)
        feed.set_items(items)
        taken, read = feed.take(feed.available(wanted) or 0)
        samples += taken
        pieces = map(feed.pack_state, merge_pieces(read))
        items = unread(items, [*pieces, *feed.observations()])
        feed.close()
    assert items == ()
    return samples


@pytest.fixture
def parquet(tmp_path, monkeypatch):
    """Returns a folder of Parquet files with 200 rows each."""
    datasets = pytest.importorskip("datasets", reason="pip install datasets")
    # The library sleeps so long when a shuffle ends, and this value would raise there.
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", -1)
    import pyarrow as pa
    from pyarrow.parquet import write_table

    for number in range(SHARDS):
        rows = [f"{number}-{row}" for row in range(ROWS)]
        write_table(pa.table({"text": rows}), tmp_path / f"{number}.parquet", row_group_size=50)
    return tmp_path


def loaded(folder: Path) -> Any:
    import datasets

    files = str(folder / "*.parquet")
    return datasets.load_dataset("parquet", data_files=files, split="train", streaming=True)


ALL_ROWS = sorted(f"{number}-{row}" for number in range(SHARDS) for row in range(ROWS))


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data,
        lambda data: data.map(lambda row: {"text": row["text"], "length": 1}),
        lambda data: data.shuffle(seed=1, buffer_size=30),
    ],
    ids=["plain", "mapped", "shuffled"],
)
def test_hugging_face_streams_yield_each_sample_once(parquet, change, caplog):
    source = shards_of(change(loaded(parquet)))
    assert source is not None
    assert source.count == SHARDS
    samples = read_all(source, [30, 93, 150, 7])
    assert sorted(row["text"] for row in samples) == ALL_ROWS
    assert "cannot resume shard" not in caplog.text


def test_hugging_face_streams_are_reshuffled_every_pass(parquet):
    source = shards_of(loaded(parquet).shuffle(seed=1, buffer_size=30))
    assert source is not None
    first, again, second = ([row["text"] for row in source.open(0, epoch)] for epoch in (0, 0, 1))
    assert first == again != second
    assert sorted(first) == sorted(second)


@pytest.mark.parametrize("workers", [0, 1])
def test_stateful_data_loaders_resume_from_their_state(workers, caplog):
    """The second reader resumes from the first one's state, without rereading the shard."""
    loaders = pytest.importorskip("torchdata.stateful_dataloader", reason="pip install torchdata")
    from torch.utils.data import IterableDataset

    class Numbers(IterableDataset):
        def __init__(self, number):
            self.number, self.at = number, 0

        def __iter__(self):
            while self.at < ROWS:
                self.at += 1
                yield self.number * ROWS + self.at - 1

        def state_dict(self):
            return {"at": self.at}

        def load_state_dict(self, state):
            self.at = state["at"]

    def open_shard(number):
        loader: Iterable[int] = loaders.StatefulDataLoader(
            Numbers(number), batch_size=None, num_workers=workers
        )
        return loader

    samples = read_all(Shards(open_shard, count=SHARDS), [30, 93])
    assert sorted(map(int, samples)) == list(range(SHARDS * ROWS))
    assert caplog.text == ""
    feed = ShardFeed(Shards(open_shard, count=1), seed=0, chunk=10, ahead=100)
    feed.set_items([Unopened(0, 1)])
    feed.available(95)
    (piece,) = merge_pieces(feed.take(95)[1])
    (item,) = unread([Unopened(0, 1)], [feed.pack_state(piece)])
    feed.close()
    assert isinstance(item, Opened)
    assert item.mark is not None
    assert item.mark.state


def test_a_plain_iterator_is_refused_with_advice():
    from atoll import errors

    with pytest.raises(errors.MisuseError, match=r"atoll.Shards\(open_shard, count=...\)"):
        shards_of(iter([1, 2]))
    assert shards_of([1, 2]) is None
