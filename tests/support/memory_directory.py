"""Keeps the temporary files of unit and integration tests in memory.

These tests create thousands of stores and repositories, whose fsyncs would take a tenth of their time. They never
cut the power, so they cannot observe the difference. The scenarios in tests/e2e use the disk.

The files are deleted after each test. To inspect them, run pytest with `--basetemp DIRECTORY`.
"""

import functools
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

_SHARED_MEMORY = Path("/dev/shm")
# Nodes refuse writes when little space is free, and containers have only 64 MiB of shared memory by default.
_MIN_FREE_BYTES = 4 << 30


@functools.cache
def _is_shared_memory_usable() -> bool:
    if not os.access(_SHARED_MEMORY, os.W_OK):
        return False
    allows_programs = not os.statvfs(_SHARED_MEMORY).f_flag & os.ST_NOEXEC
    return allows_programs and shutil.disk_usage(_SHARED_MEMORY).free >= _MIN_FREE_BYTES


def create_temporary_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a directory that is in memory if possible."""
    parent = _SHARED_MEMORY if _is_shared_memory_usable() else None
    return tempfile.TemporaryDirectory(prefix="quiesce-", dir=parent, ignore_cleanup_errors=True)


@pytest.fixture(autouse=True)
def memory_directory(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path | None]:
    """The directory that `tempfile` and `tmp_path` use during this test, or None if the test uses the disk."""
    is_scenario = not request.node.nodeid.startswith(("tests/unit/", "tests/integration/"))
    # The option's value cannot be used, because pytest-xdist sets it in every worker.
    keeps_files = any(argument.startswith("--basetemp") for argument in request.config.invocation_params.args)
    if is_scenario or keeps_files or request.node.get_closest_marker("disk") or not _is_shared_memory_usable():
        yield None
        return
    # pytest chooses the directory for the whole session at its first use, which must not be inside this test's.
    tmp_path_factory.getbasetemp()
    with create_temporary_directory() as directory, mock.patch.object(tempfile, "tempdir", directory):
        yield Path(directory)


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, memory_directory: Path | None) -> Path:
    """Overrides pytest's fixture, which still provides the directories on disk."""
    if memory_directory is None:
        return Path(request.getfixturevalue("tmp_path"))
    return Path(tempfile.mkdtemp(dir=memory_directory))
