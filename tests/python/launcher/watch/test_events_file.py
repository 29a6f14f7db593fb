"""The events file, including pipes whose reader is slow or gone."""

from __future__ import annotations

import json
import logging
import os
import threading
from pathlib import Path

import pytest

from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.watch import events
from atoll_launcher.watch.events import Event, EventsFile, Kind

MANY = 3_000
"""Far more than a pipe holds."""


def event(number: int) -> Event:
    return Event(kind=Kind.NOTE, time_s=1.0, fields={"message": f"{number} {'x' * 100}"})


def numbers(text: str) -> list[int]:
    return [int(json.loads(line)["message"].split()[0]) for line in text.splitlines()]


@pytest.fixture
def pipe(tmp_path):
    path = tmp_path / "pipe"
    os.mkfifo(path)
    return path


def open_pipe(pipe: Path) -> tuple[EventsFile, int]:
    """Opens both ends of the pipe, and returns the EventsFile and the reader's descriptor."""
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    file = EventsFile(pipe)
    os.set_blocking(reader, True)
    return file, reader


def test_each_line_is_written_immediately(pipe):
    file, reader = open_pipe(pipe)
    with os.fdopen(reader) as stream:
        for number in range(3):
            file.write(event(number))
            assert numbers(stream.readline()) == [number]
        file.close()
        assert stream.read() == ""


def test_all_is_written_in_order_also_in_a_new_folder(tmp_path):
    file = EventsFile(tmp_path / "new" / "events")
    for number in range(MANY):
        file.write(event(number))
    file.close()
    assert numbers((tmp_path / "new" / "events").read_text()) == list(range(MANY))


def test_an_unread_pipe_neither_blocks_nor_loses_events(pipe):
    file, reader = open_pipe(pipe)
    for number in range(MANY):
        file.write(event(number))  # would never return, if it waited for the reader
    received: list[str] = []

    def read():
        with os.fdopen(reader) as stream:
            received.append(stream.read())

    reading = threading.Thread(target=read)
    reading.start()
    file.close()
    reading.join()
    assert numbers(received[0]) == list(range(MANY))


def test_dropped_events_are_logged(pipe, monkeypatch, caplog):
    monkeypatch.setattr(events, "MAX_QUEUED_EVENTS", 10)
    monkeypatch.setattr(events, "CLOSE_S", 0.1)
    file, reader = open_pipe(pipe)
    for number in range(MANY):
        file.write(event(number))
    with caplog.at_level(logging.WARNING):
        file.close()
    (message,) = caplog.messages
    assert "its reader is at least" in message
    os.close(reader)


def test_a_broken_pipe_is_logged_once(pipe, caplog):
    file, reader = open_pipe(pipe)
    os.close(reader)
    for number in range(5):
        file.write(event(number))
    file.close()
    (message,) = caplog.messages
    assert message == f"cannot write {pipe} any more: Broken pipe"


def test_an_unwritable_path_is_an_error(tmp_path):
    with pytest.raises(LauncherError, match="choose another file with --events"):
        EventsFile(tmp_path)
