"""Daemons that have host names keep working if one of two name servers is dead."""

import subprocess
import sys
from pathlib import Path

import pytest

from dev.harness.paths import ROOT

# All daemons end with the first process of the PID namespace, however the test ends.
UNSHARE = ["unshare", "--user", "--map-root-user", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "scenario",
    [
        "restart_daemons",
        "create_and_grow_cluster",
        "reach_bucket",
    ],
)
def test_cluster_works_with_a_dead_name_server(scenario: str, tmp_path: Path) -> None:
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("creating namespaces is not allowed here")
    program = [sys.executable, "-m", "tests.support.e2e.dead_name_server", scenario, str(tmp_path)]
    subprocess.run([*UNSHARE, *program], cwd=ROOT, check=True, timeout=200)
