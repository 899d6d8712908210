"""P10: what was written at random into Quiesce, the real OrientDB takes whole."""

from __future__ import annotations

import os

import pytest

from tests.interop.passage import Passages
from tests.interop.scribbler import Scribbler
from tests.paths import EXAMPLES

# `make interop SEED=1000 SEEDS=500` tries the seeds 1000 to 1499.
FIRST_SEED = int(os.environ.get("SEED") or 1020)
SEEDS = int(os.environ.get("SEEDS") or 3)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_random_writes_go_through_both(passages: Passages, seed: int) -> None:
    passages.bring_in(EXAMPLES / "orient-3.2-template.json", "scribbled")
    try:
        with passages.client() as client:
            scribbler = Scribbler(client, "scribbled", seed)
            scribbler.prepare()
            scribbler.write(150)
        passage = passages.database("scribbled")
    finally:
        passages.drop("scribbled")
    assert passage.refused == ""
    assert [str(one) for one in passage.unexplained] == []
    assert passage.changed_on_the_way_back == []
    assert passage.records > 300
    assert passage.limits["versions"]
