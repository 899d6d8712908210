"""The benchmarks in dev/benchmarks/way_back run at a tiny size, and print a ratio for each of their goals."""

import subprocess
import sys
from pathlib import Path

import pytest

from dev.harness.paths import ROOT

pytestmark = pytest.mark.timeout(600)


@pytest.mark.long
@pytest.mark.parametrize(
    "case",
    [
        "small-undo",
        "recover",
        "restore-points",
        "live-diff",
        "large-undo",
    ],
)
def test_benchmark_measures_all_its_goals(case: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "dev.benchmarks", case, "--trial", "--rounds", "1", "--directory", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert ", 0 not measured" in result.stdout


@pytest.mark.long
def test_restore_benchmark_runs_without_its_peer(tmp_path: Path) -> None:
    options = ["--trial", "--rounds=1", "--without=postgresql", f"--directory={tmp_path}"]
    command = [sys.executable, "-m", "dev.benchmarks", "restore", *options]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert ", 0 not measured" in result.stdout
