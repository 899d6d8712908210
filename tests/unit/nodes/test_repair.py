"""From whom a node accepts a store, and when it must not repair itself."""

from pathlib import Path

import pytest

from quiesce.internal.v1.peer_pb2 import ReplicaReport
from quiesce.text import DAY_MS, clock_ms
from quiesce_node.data_directory import DataDirectory
from quiesce_node.repair import history
from quiesce_node.repair.comparison import ReplicaReports
from quiesce_node.repair.history import (
    MAX_REPAIRS_PER_DAY,
    RepairHistory,
    StoreDamage,
    mark_store_damaged,
    read_store_damage,
)
from tests.support.nodes import entries
from tests.support.nodes.changes import set_change_log
from tests.support.nodes.entries import Replica

pytestmark = pytest.mark.promise("P24")
VOTERS = (1, 2, 3)


def build_reports(*histories: str, voters: tuple[int, ...] = VOTERS) -> ReplicaReports:
    """Return the reports of verified nodes 1, 2 and so on. Each letter is a digest, and the first is at index 1."""
    reports = {
        node: ReplicaReport(health=ReplicaReport.HEALTH_VERIFIED, digests=dict(enumerate(map(str.encode, digests), 1)))
        for node, digests in enumerate(histories, 1)
    }
    return ReplicaReports(reports, voters)


def test_lagging_replica_is_no_fault() -> None:
    assert not build_reports("abc", "ab", "").has_fault()


def test_majority_outvotes_one_replica() -> None:
    replicas = build_reports("ab", "ab", "ax")
    assert [replicas.is_outvoted(node) for node in VOTERS] == [False, False, True]
    assert replicas.find_repair_sources(2) == [1, 2]
    assert not replicas.find_repair_sources(3), "the comparison is older than the request"
    replicas.reports[2].health = ReplicaReport.HEALTH_SOUND
    assert not replicas.find_repair_sources(2), "equal checksums do not show that the records are intact"


@pytest.mark.parametrize("third_voter", ["ay", "a", ""], ids=["differs", "is down", "has never reported"])
def test_learner_does_not_break_a_checksum_tie(third_voter: str) -> None:
    replicas = build_reports("ab", "ax", third_voter, "ab")
    assert replicas.has_fault()
    assert not any(replicas.is_outvoted(node) for node in VOTERS)
    assert 2 in replicas.list_tied_voters(1)
    assert not replicas.find_repair_sources(2)


def test_comparison_leaves_an_idle_change_log_alone(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(set_change_log())
    replica.apply_ok(entries.command(advance_clock={}, time_ms=DAY_MS))
    change_log = replica.state.store.state.change_log
    replica.apply_ok(entries.command(compare_replicas={}, time_ms=2 * DAY_MS))
    assert list(replica.state.digests) == [replica.state.applied[0]]
    assert replica.state.store.state.change_log == change_log
    replica.state.close()


def test_repairs_stop_if_they_repeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = DataDirectory(tmp_path)
    for store_index in range(1, MAX_REPAIRS_PER_DAY + 1):
        repairs = RepairHistory(data, is_enabled=True)
        assert not repairs.explain_refusal(1, VOTERS)
        repairs.add("store", store_index=store_index)
        repairs.add("log")
    assert "failing" in RepairHistory(data, is_enabled=True).explain_refusal(1, VOTERS)
    monkeypatch.setattr(history, "clock_ms", lambda: clock_ms() + DAY_MS)
    assert not repairs.explain_refusal(1, VOTERS)


def test_repair_needs_the_setting_and_another_voter(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    assert RepairHistory(data, is_enabled=False).explain_refusal(1, VOTERS)
    assert RepairHistory(data, is_enabled=True).explain_refusal(1, (1,))
    assert not RepairHistory(data, is_enabled=True).explain_refusal(1, (1, 2)), "a third voter may be on its way"
    assert not RepairHistory(data, is_enabled=True).explain_refusal(2, (1,))


def test_damaged_marker_still_marks_the_store(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    assert read_store_damage(data) is None
    mark_store_damaged(data, StoreDamage("cause", "detail"))
    data.damage_marker.write_bytes(b"")
    assert read_store_damage(data) is not None
