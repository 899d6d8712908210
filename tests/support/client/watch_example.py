"""The function of the client guide that keeps a copy of a database with a watch."""

import re
from collections.abc import Callable, Generator
from types import SimpleNamespace
from typing import Any

from dev.harness.paths import ROOT
from quiesce import RID, Record
from quiesce.records.changes import WatchToken

Follow = Callable[[Any], Generator[tuple[dict[RID, Record], WatchToken]]]


def load_watch_example() -> Follow:
    """Return the guide's `follow`, without its pause between attempts."""
    guide = (ROOT / "docs/guide/client.md").read_text()
    [example] = re.findall(r"```python\n([^`]*def follow\([^`]*)```", guide)
    program: dict[str, Any] = {}
    exec(example, program)  # noqa: S102
    program["time"] = SimpleNamespace(sleep=lambda _: None)
    follow: Follow = program["follow"]
    return follow
