"""Commands as child processes."""

from pathlib import Path

import pytest
from quiesce_core.daemon.child_process import ChildCommand


async def test_files_in_the_current_directory_hide_no_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("nodes", "quiesce", "quiesce_tools"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    monkeypatch.chdir(tmp_path)
    child = await ChildCommand.start(["--help"], directory=tmp_path, log_path=tmp_path / "log")
    assert await child.wait() == 0, child.read_last_log_line()
