"""P25: graphs stay consistent. `tests/robustness/graphs` generates the steps; set SEED to get different ones."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.robustness.graphs.scenario import run_scenario
from tests.support.e2e.production import Production
from tests.support.e2e.second_site import open_second_site


@pytest.mark.timeout(900)
@pytest.mark.promise("P25", fault="nodes and clients are killed")
@pytest.mark.parametrize("round_count", [1, pytest.param(10, marks=pytest.mark.long)], ids=["one_round", "ten_rounds"])
def test_generated_graph_changes_equal_the_model(production: Production, tmp_path: Path, round_count: int) -> None:
    with open_second_site(production, tmp_path / "second") as standby:
        run_scenario(production, standby, int(os.environ.get("SEED") or round_count), round_count)
