"""Two versions apply the same logs. If a result differs, replicas of different versions would differ, too."""

import json
import os
import subprocess
from typing import Any

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st

from dev.harness.builds import Build
from dev.harness.paths import ROOT
from quiesce.internal.v1.peer_pb2 import Command, LogEntry, Outcome
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_node.levels import get_required_level
from tests.support.nodes.hostile_commands import COMMANDS, prelude

_LOGS = 100
_TIMEOUT_S = 300


def made_logs(seed: int, level: int) -> list[list[Command]]:
    """Return logs with random commands that the level allows. Most of them are valid, and some are odd."""
    logs: list[list[Command]] = []
    raise_level = Command(raise_level=ClusterLevel(level=level, version="last"), level=level)

    @hypothesis.seed(seed)
    @settings(
        max_examples=_LOGS, database=None, deadline=None, phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )  # fmt: skip
    @hypothesis.given(st.lists(COMMANDS, min_size=10, max_size=20))
    def keep(sent: list[Command]) -> None:
        logs.append([raise_level, *prelude(), *(command for command in sent if get_required_level(command) <= level)])

    keep()
    return logs


def differences(logs: list[list[Command]], older: Build, newer: Build) -> list[str]:
    """Return what two versions do differently with the same logs."""
    found = []
    for log, before, now in zip(logs, _applied(logs, older), _applied(logs, newer), strict=True):
        for command, one, other in zip(log, before["outcomes"], now["outcomes"], strict=True):
            if one != other:
                found.append(f"{command}{older.name}: {_text(one)}\n{newer.name}: {_text(other)}")
        if before["outcomes"] == now["outcomes"] and before["rows"] != now["rows"]:
            keys = {key for key in {**before["rows"], **now["rows"]} if before["rows"].get(key) != now["rows"].get(key)}
            found.append(f"the same outcomes, but different values of {sorted(keys)[:5]} after\n{log[-1]}")
    return found


def _applied(logs: list[list[Command]], build: Build) -> list[dict[str, Any]]:
    lines = [json.dumps([LogEntry(commands=[command]).SerializeToString().hex() for command in log]) for log in logs]
    done = subprocess.run(
        [build.python, str(ROOT / "tests/compat/upgrade/apply.py")], cwd=build.directory, timeout=_TIMEOUT_S,
        env={**os.environ, **build.environment},
        input="\n".join(lines), stdout=subprocess.PIPE, text=True, check=True,
    )  # fmt: skip
    return [json.loads(line) for line in done.stdout.splitlines()]


def _text(outcomes: list[str]) -> str:
    return " ".join(str(Outcome.FromString(bytes.fromhex(outcome))) for outcome in outcomes)
