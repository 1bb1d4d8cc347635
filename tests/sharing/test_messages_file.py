"""Several processes read and write the file of control messages at once, and none undoes another's message."""

import fcntl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ezthrottle_provider.internal import private_files
from ezthrottle_provider.sharing.control_messages import FORGET, SWITCH, ControlMessages, read_messages, sync_messages
from ezthrottle_provider.sharing.presence import AppFiles


@pytest.fixture
def files(tmp_path: Path) -> AppFiles:
    return AppFiles(tmp_path, "shop", "0123456789ab", private_files.current_user())


def send(files: AppFiles, name: str, value: str) -> None:
    """Do what a command does, which then exits."""
    messages = ControlMessages()
    read_messages([files], messages)
    messages.publish(name, value)
    sync_messages([files], messages)


def stored(files: AppFiles) -> ControlMessages:
    messages = ControlMessages()
    read_messages([files], messages)
    return messages


def test_a_worker_does_not_undo_a_switch_that_comes_while_it_syncs(files):
    send(files, SWITCH, "on")
    worker = ControlMessages(on_message=lambda name, value: send(files, SWITCH, "off"))

    sync_messages([files], worker)

    assert stored(files).is_off


def test_simultaneous_commands_lose_no_deletion(files, monkeypatch):
    # A busy machine must not end the wait for the lock.
    monkeypatch.setattr(private_files, "_LOCK_TIMEOUT_S", 60.0)
    names = {f"{FORGET}{number}" for number in range(16)}
    all_ready = threading.Barrier(len(names))

    def forget(name: str) -> None:
        all_ready.wait()
        send(files, name, "")

    with ThreadPoolExecutor(len(names)) as commands:
        list(commands.map(forget, names))

    assert stored(files).entries.keys() == names


def test_a_lock_that_is_never_released_does_not_stop_the_switch(files, monkeypatch):
    monkeypatch.setattr(private_files, "_LOCK_TIMEOUT_S", 0.01)
    send(files, SWITCH, "on")

    with files.path(".switch").open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        send(files, SWITCH, "off")

    assert stored(files).is_off
