"""A node says whether it can write to a repository."""

import asyncio
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from quiesce.errors import NodeCannotWrite, RepositoryUnreachable
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_node.worker.repository_check import RepositoryWriteChecks


async def test_repository_error_names_the_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_repository(tmp_path / "good", create=True)
    await RepositoryWriteChecks().run(7, str(tmp_path / "good"))
    monkeypatch.delenv("QUIESCE_KEY_FILE", raising=False)
    create_repository(str(tmp_path / "encrypted"), {"cluster": generate_key()}, 1)
    for place, remedy in (("missing", "Mount the same file system"), ("encrypted", "Set QUIESCE_KEY_FILE")):
        with pytest.raises(NodeCannotWrite, match=f"Node 7 cannot write.*{remedy}"):
            await RepositoryWriteChecks().run(7, str(tmp_path / place))
    assert not (tmp_path / "missing").exists()


async def test_a_file_system_that_hangs_blocks_one_thread_at_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    responds = threading.Event()

    def open_slowly(location: str, **_: object) -> Mock:
        assert location == "/other" or responds.wait(30)
        return Mock()

    monkeypatch.setattr("quiesce_node.worker.repository_check.open_repository", open_slowly)
    node = RepositoryWriteChecks()
    first = asyncio.create_task(node.run(7, str(tmp_path)))
    await asyncio.sleep(0)
    with pytest.raises(RepositoryUnreachable, match="is still running"):
        await node.run(7, str(tmp_path))
    await node.run(7, "/other")
    responds.set()
    await first
    await node.run(7, str(tmp_path))
