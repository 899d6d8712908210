"""The demo must fail if the reads do not move. `.ci/run` runs the demo itself, which covers only the good case."""

import pytest

from dev.demo.backup import Backup
from dev.demo.report import Claims
from dev.demo.rotation import NodeCounters, Sample, report_rotation

# Reads per second of nodes 1, 2 and 3.
EVEN = (100, 100, 100)
WITHOUT_NODE_2 = (150, 0, 150)
IDLE = (0, 0, 0)
Rates = tuple[int, int, int]


def check_rotation(before: Rates, during: Rates, after: Rates, *, drained: bool = True) -> bool:
    """Return whether the claims hold for a backup of node 2. Each phase has three samples, a second apart."""
    samples = []
    reads = dict.fromkeys((1, 2, 3), 0)
    for second, rates in enumerate([before] * 3 + [during] * 3 + [after] * 3):
        nodes = {}
        for node_id, rate in enumerate(rates, 1):
            reads[node_id] += rate
            nodes[node_id] = NodeCounters(reads[node_id], is_drained=drained and node_id == 2 and 3 <= second < 6)
        samples.append(Sample(second, nodes))
    claims = Claims()
    report_rotation(samples, Backup(node_id=2, started=2.5, ended=5.5), claims)
    return claims.all_held


def test_rotation_holds_despite_a_few_late_reads() -> None:
    assert check_rotation(EVEN, (140, 20, 140), EVEN)


def test_rotation_fails_without_a_drain() -> None:
    assert not check_rotation(EVEN, WITHOUT_NODE_2, EVEN, drained=False)


@pytest.mark.parametrize(
    ("before", "during", "after"),
    [
        pytest.param(EVEN, EVEN, EVEN, id="the drained node keeps its reads"),
        pytest.param(EVEN, WITHOUT_NODE_2, WITHOUT_NODE_2, id="the reads do not return"),
        pytest.param(WITHOUT_NODE_2, WITHOUT_NODE_2, EVEN, id="the node had no reads to lose"),
        pytest.param(EVEN, IDLE, EVEN, id="no other node takes over"),
    ],
)
def test_rotation_fails_if_the_reads_do_not_move(before: Rates, during: Rates, after: Rates) -> None:
    assert not check_rotation(before, during, after)
