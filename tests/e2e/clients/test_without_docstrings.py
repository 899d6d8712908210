"""Errors, commands and daemons work under `python -OO`, which removes docstrings and assertions."""

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from quiesce.errors import UnknownClass, list_error_classes


def test_errors_have_their_messages() -> None:
    program = "import pickle, sys\nfor error in pickle.load(sys.stdin.buffer): print(type(error)())"
    errors = [kind() for kind in list_error_classes()]
    output = subprocess.check_output([sys.executable, "-OO", "-c", program], input=pickle.dumps(errors), timeout=60)
    assert output.decode().splitlines() == [str(error) for error in errors]


@pytest.mark.long
def test_cluster_runs_sql_and_takes_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONOPTIMIZE", "2")
    # The launcher has imported the modules with their docstrings.
    monkeypatch.setattr(Daemon, "launcher", None)
    with Cluster(tmp_path, size=1) as cluster:
        environment = os.environ | {
            "QUIESCE_CLUSTER": cluster.addresses,
            "QUIESCE_COORDINATOR": cluster.coordinator_address,
        }
        for arguments in (["backup", "--help"], ["databases", "create", "shop"], ["backup"]):
            answer = quiesce(*arguments, environment=environment)
            assert answer.code == 0, answer.error
        answer = quiesce("console", "--database=shop", "-c", "SELECT FROM City", environment=environment)
        refused(answer, UnknownClass, "There is no class `City`")
