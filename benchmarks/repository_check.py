"""The requests of the coordinator's check of one repository, for a week with daily snapshots and continuous backup.

It calls the functions that the coordinator calls, and multiplies one check by the number of checks in an hour. The idle
week is in an encrypted bucket, behind a proxy that counts. The busy week is in memory, to save its upload.
The idle week is also counted in memory, to compare the two methods. FILES in the environment changes the busy week.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click

from benchmarks.recovery import open_bucket
from benchmarks.report import rows_table, write_json
from coordinator.upkeep.repository_monitor import CHECK_INTERVAL_S, MAX_CHECK_INTERVAL_S
from coordinator.upkeep.window import WindowPromise, WindowState, assess_window
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import IDLE_FILE_INTERVAL_S
from quiesce_core.repository.archive.outline import summarize_full_groups
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.storage.storage import ObjectInfo
from quiesce_core.repository.upkeep.damage import scrub_repository
from scripts.harness.archives import START_MS, MemoryObjects, get_position, make_change, publish_empty_snapshot

_WEEK_MS, _CLUSTER_ID = 7 * DAY_MS, "bench"
_IDLE_FILES, _BUSY_FILES = int(_WEEK_MS / 1000 / IDLE_FILE_INTERVAL_S), int(os.environ.get("FILES", "300000"))


class _CountingStore(MemoryObjects):
    """Objects in memory. `requests` are those that a bucket would get. No listing here has more than one page."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.requests: list[str] = []
        self._names_by_folder = defaultdict[str, set[str]](set)

    def replace(self, name: str, data: bytes) -> None:
        self.objects[name] = data
        self._names_by_folder[name.rpartition("/")[0] + "/"].add(name)

    def delete(self, name: str) -> None:
        super().delete(name)
        self._names_by_folder[name.rpartition("/")[0] + "/"].discard(name)

    def get(self, name: str, limit: int = 0) -> bytes:
        self.requests.append("GET")
        return super().get(name, limit)

    def _find_folders(self, prefix: str) -> list[str]:
        self.requests.append("LIST")
        return [folder for folder, names in self._names_by_folder.items() if names and folder.startswith(f"{prefix}/")]

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        names = [name for folder in self._find_folders(prefix) for name in self._names_by_folder[folder]]
        return (ObjectInfo(name, len(self.objects[name])) for name in names)

    def list_folders(self, prefix: str) -> list[str]:
        return sorted({folder[len(prefix) + 1 :].partition("/")[0] for folder in self._find_folders(prefix)})


def run(directory: Path) -> None:
    """Count the requests for both weeks."""
    idle, busy = _write_week(_IDLE_FILES), _write_week(_BUSY_FILES)
    rows = [
        *_measure("busy, in memory", lambda: busy.repository, lambda: busy.requests, MAX_CHECK_INTERVAL_S),
        *_measure("idle, in memory", lambda: idle.repository, lambda: idle.requests, CHECK_INTERVAL_S),
    ]
    with tempfile.TemporaryDirectory(dir=directory.absolute()) as name, open_bucket(Path(name)) as (proxy, address):
        bucket = open_repository(address.replace(proxy.endpoint, f"http://{proxy.upstream}")).objects
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(bucket.put_if_absent, idle.objects, idle.objects.values()))

        def list_requests() -> list[str]:
            # The path of a listing is only the bucket.
            return [method if "/" in path.strip("/") else "LIST" for method, path in proxy.requests]

        rows += _measure("idle, in a bucket", lambda: open_repository(address), list_requests, CHECK_INTERVAL_S)
    title = f"Checks of {_IDLE_FILES:,} (idle) and {_BUSY_FILES:,} (busy) change files"
    click.echo(rows_table(title, rows))
    write_json(directory / "repository-check.json", {"title": title, "steps": rows})


def _write_week(files: int) -> _CountingStore:
    store, step_s = _CountingStore(f"week-{files}"), _WEEK_MS // 1000 // files
    archive = Archive(store.repository, _CLUSTER_ID, lambda: START_MS + _WEEK_MS)
    end = archive.start(ChangePosition(0), START_MS)
    for change in map(make_change, range(step_s, files * step_s, step_s)):
        end = archive.append(end, [change], get_position(change), change.time_ms)
    for day in range(7):
        publish_empty_snapshot(store.repository, _CLUSTER_ID, 1 + day * DAY_MS // 1000)
    summarize_full_groups(archive)
    return store


def _measure(
    week: str, reopen: Callable[[], Repository], list_requests: Callable[[], list[str]], interval_s: float
) -> list[dict[str, object]]:
    headers: dict[Any, Any] = {}
    windows: list[RecoveryWindow] = []

    def check(new_files: int) -> None:
        # The coordinator has not read the headers of the files since its last check.
        for key in sorted(key for key in headers if key[0].endswith(".changes"))[-new_files:]:
            del headers[key]
        windows.append(compute_window(reopen()))
        timeline = windows[-1].timelines[_CLUSTER_ID]
        timeline.archive.headers = headers
        assert not assess_window(WindowState("", 0), timeline, WindowPromise()).needs_snapshot
        assert not timeline.outline.gaps

    def count(step: Callable[[], object]) -> dict[str, float]:
        first, began_s = len(list_requests()), time.process_time()
        step()
        processor_s, kinds = time.process_time() - began_s, Counter(list_requests()[first:])
        counts = {kind: kinds.pop(kind, 0) for kind in ("LIST", "GET")}
        return {**counts, "other": kinds.total(), "processor seconds": processor_s}

    interval_ms, steps = int(1000 * interval_s), {"first check": count(lambda: check(0))}
    files = len(windows[0].timelines[_CLUSTER_ID].outline.numbers)
    later = steps["later check"] = count(lambda: check(files * interval_ms // _WEEK_MS))
    scrub = steps["scrub"] = count(lambda: scrub_repository(windows[-1], 0, interval_ms, _WEEK_MS, lambda *_: None))
    steps["hour"] = {key: (later[key] + scrub[key]) * round(3600 / interval_s) for key in later}
    return [{"week": week, "step": step, **values} for step, values in steps.items()]
