"""A store and its copies count as one witness, and an operator's decision settles only the present tie."""

import itertools
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

import pytest

from quiesce.internal.v1.peer_pb2 import ReplicaReport
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce_core.snapshot.witnesses import count_witnesses
from quiesce_node.repair.comparison import ReplicaReports
from quiesce_node.repair.ties import record_comparisons, record_decision
from quiesce_node.store.provenance import PROVENANCE_FILE
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica
from tests.support.sampling import EXHAUSTIVE, examples

pytestmark = pytest.mark.promise("P24")


@dataclass
class ModelNode:
    provenance: Provenance
    data: bytes = b"correct"
    digests: dict[int, bytes] = field(default_factory=dict)
    # The latest report that this node has received from each other node.
    received: dict[int, ReplicaReport] = field(default_factory=dict)

    def build_report(self) -> ReplicaReport:
        return ReplicaReport(health=ReplicaReport.HEALTH_VERIFIED, digests=self.digests, provenance=self.provenance)


class ModelCluster:
    """Replicas that are reduced to one value. State transfers are never refused, so only the witness rule protects."""

    def __init__(self, size: int) -> None:
        self._indexes = itertools.count(1)
        self.nodes = {node: ModelNode(Provenance(store_id=f"{node}/0")) for node in range(1, size + 1)}
        self.learners: set[int] = set()

    def collect_reports(self, node_id: int) -> ReplicaReports:
        node = self.nodes[node_id]
        reports = {other: report for other, report in node.received.items() if other in self.nodes}
        return ReplicaReports(reports | {node_id: node.build_report()}, self.nodes.keys() - self.learners)

    def copy(self, source_id: int, target_id: int) -> None:
        source = self.nodes[source_id]
        index = next(self._indexes)
        source.provenance.origins[source.provenance.store_id].CopyFrom(Provenance.Origin(index=index))
        provenance = Provenance(store_id=f"{target_id}/{index}", origins=source.provenance.origins)
        self.nodes[target_id] = ModelNode(provenance, source.data)

    def compare(self, *node_ids: int) -> None:
        """Let these nodes apply a comparison, exchange their reports, and record what they learn."""
        index = next(self._indexes)
        for node_id in node_ids:
            self.nodes[node_id].digests[index] = self.nodes[node_id].data
        for sender, receiver in itertools.permutations(node_ids, 2):
            self.nodes[receiver].received[sender] = self.nodes[sender].build_report()
        for node_id in node_ids:
            record_comparisons(self.collect_reports(node_id), node_id, set(self.nodes), self.nodes[node_id].provenance)

    def restart(self, node_id: int) -> None:
        self.nodes[node_id].digests.clear()
        self.nodes[node_id].received.clear()

    def name_correct(self, node_id: int) -> None:
        record_decision(self.collect_reports(node_id), node_id, self.nodes[node_id].provenance)

    def list_outvoted(self) -> list[int]:
        return [node_id for node_id in self.nodes if self.collect_reports(node_id).is_outvoted(node_id)]

    def list_ties(self, node_id: int) -> list[int]:
        return self.collect_reports(node_id).list_tied_voters(node_id)


def take_random_step(cluster: ModelCluster, random: Random) -> None:
    source, target = random.sample(sorted(cluster.nodes), 2)
    [step] = random.choices(["compare", "copy", "restart", "replace"], [5, 2, 1, 1])
    if step == "compare":
        cluster.compare(*random.sample(sorted(cluster.nodes), random.randint(2, len(cluster.nodes))))
    elif step == "copy":
        cluster.copy(source, target)
    elif step == "restart":
        cluster.restart(target)
    else:
        cluster.copy(source, max(cluster.nodes) + 1)
        del cluster.nodes[target]


@pytest.mark.extended
@pytest.mark.parametrize(("voter_count", "learner_count"), [(3, 0), (3, 1), (5, 0)])
def test_descendants_of_one_fault_never_outvote_a_correct_replica(voter_count: int, learner_count: int) -> None:
    for seed in range(1_000 if EXHAUSTIVE else 30):
        random = Random(seed)
        cluster = ModelCluster(voter_count + learner_count)
        cluster.learners = set(range(1, learner_count + 1))
        fault_step = random.randrange(8)
        for step in range(25):
            if step == fault_step:
                random.choice(list(cluster.nodes.values())).data = b"wrong"
            take_random_step(cluster, random)
            assert all(cluster.nodes[node].data == b"wrong" for node in cluster.list_outvoted()), f"seed {seed}"


@pytest.mark.parametrize("voter_count", [3, 5])
def test_records_are_dropped_once_all_agree_and_a_new_fault_is_outvoted(voter_count: int) -> None:
    for seed in range(examples(50)):
        random = Random(seed)
        cluster = ModelCluster(voter_count)
        for _ in range(20):
            take_random_step(cluster, random)
        cluster.compare(*cluster.nodes)
        assert not any(node.provenance.origins for node in cluster.nodes.values())

        victim = random.choice(list(cluster.nodes))
        cluster.nodes[victim].data = b"wrong"
        cluster.compare(*cluster.nodes)
        assert cluster.list_outvoted() == [victim]


def test_copy_counts_against_a_replica_that_agreed_while_another_voter_is_down() -> None:
    cluster = ModelCluster(5)
    cluster.copy(1, 2)
    cluster.compare(1, 2, 3, 4)
    cluster.nodes[4].data = b"wrong"
    cluster.compare(1, 2, 3, 4)
    assert cluster.list_outvoted() == [4]


@pytest.fixture
def tie() -> ModelCluster:
    """Node 1 is wrong, node 2 is correct, and node 3 is down."""
    cluster = ModelCluster(3)
    cluster.nodes[1].data = b"wrong"
    cluster.compare(1, 2)
    return cluster


def test_tie_survives_a_restart_until_the_third_voter_decides(tie: ModelCluster) -> None:
    tie.restart(2)
    assert tie.list_ties(2) == [1]
    tie.compare(2, 3)
    assert tie.list_ties(2) == []
    assert not tie.nodes[2].provenance.ties


def test_tied_node_that_loses_its_store_is_not_repaired_from_the_other_side(tie: ModelCluster) -> None:
    tie.copy(1, 3)
    tie.compare(1, 3)
    reports = {node: tie.nodes[node].build_report() for node in (1, 3)}
    assert not ReplicaReports(reports, (1, 2, 3)).find_repair_sources(0)


def test_named_node_alone_is_a_source_and_only_for_this_tie(tie: ModelCluster) -> None:
    tie.name_correct(2)
    assert tie.list_ties(2) == []
    tie.compare(1, 2)
    assert tie.list_outvoted() == [1]
    assert tie.collect_reports(1).find_repair_sources(0) == [2]

    tie.copy(2, 1)
    tie.nodes[2].data = b"wrong"
    tie.compare(1, 2)
    assert tie.list_outvoted() == []
    assert tie.list_ties(1) == [2]


def test_decision_for_a_node_that_cannot_follow_the_log_can_be_reversed(tie: ModelCluster) -> None:
    tie.name_correct(2)
    tie.nodes[1].received[2] = tie.nodes[2].build_report()
    assert tie.collect_reports(1).is_overruled(1)
    assert tie.list_outvoted() == []

    tie.name_correct(1)
    for _ in range(2):
        tie.compare(1, 2)
    assert tie.list_outvoted() == [2]


def test_simultaneous_decisions_cancel_each_other(tie: ModelCluster) -> None:
    tie.name_correct(1)
    tie.name_correct(2)
    tie.compare(1, 2)
    assert tie.list_outvoted() == []
    assert tie.list_ties(1) == [2]


def test_voter_that_contradicts_the_decision_makes_a_new_tie(tie: ModelCluster) -> None:
    tie.name_correct(1)
    tie.compare(1, 2, 3)
    assert tie.list_ties(1) == [3]
    assert not tie.collect_reports(2).find_repair_sources(0)


def test_origin_travels_with_a_checkpoint_and_a_lost_file_fails_closed(tmp_path: Path) -> None:
    source, copy, other = (Replica(tmp_path / name) for name in ("source", "copy", "other"))
    count = partial(count_witnesses, against="3/store-1")
    for replica in (source, other):
        replica.apply_ok(entries.new_database())
    source.state.create_checkpoint(tmp_path / "checkpoint")
    copy.state.install_checkpoint(tmp_path / "checkpoint")
    assert count([source.state.provenance.current, copy.state.provenance.current]) == 1
    assert count([other.state.provenance.current, copy.state.provenance.current]) == 2

    (copy.state.store.engine.directory / PROVENANCE_FILE).unlink()
    copy.state.close()
    copy = Replica(tmp_path / "copy")
    assert count([other.state.provenance.current, copy.state.provenance.current]) == 1
    for replica in (source, copy, other):
        replica.state.close()
