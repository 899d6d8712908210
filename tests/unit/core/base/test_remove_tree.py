"""A directory can be removed while another process adds a file to it, as a worker does to its checkpoint."""

import os
from pathlib import Path

import pytest

from quiesce.errors import DiskFailed
from quiesce_core.base.durable_files import remove_tree


def add_files_during_removal(directory: Path, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Add a file at the worst moment: after the directory has been emptied, and before it is removed."""
    remove_directory = os.rmdir
    names = [f"file-{number}" for number in range(count)]

    def add_file_and_remove(path: Path, *, dir_fd: int | None = None) -> None:
        if names:
            (directory / names.pop()).touch()
        remove_directory(path, dir_fd=dir_fd)

    directory.mkdir()
    monkeypatch.setattr(os, "rmdir", add_file_and_remove)


def test_files_that_appear_meanwhile_are_removed_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        add_files_during_removal(tmp_path / "checkpoint", 2, patch)
        remove_tree(tmp_path / "checkpoint")
    assert not (tmp_path / "checkpoint").exists()


def test_removal_gives_up_if_files_keep_appearing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        add_files_during_removal(tmp_path / "checkpoint", 1_000, patch)
        with pytest.raises(DiskFailed, match="not empty"):
            remove_tree(tmp_path / "checkpoint")
