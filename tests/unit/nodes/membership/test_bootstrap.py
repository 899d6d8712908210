"""The initial members of a new cluster meet, and agree on its id."""

import itertools
import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from quiesce.errors import DamagedStore, DirectoryLost, DiskFailed, QuiesceError
from quiesce.internal.v1.peer_pb2 import MeetResponse
from quiesce_core.snapshot.lineage import Lineage
from quiesce_node.data_directory import (
    BootstrapRecord,
    NodeIdentity,
    read_bootstrap_record,
    require_identity,
    write_bootstrap_record,
    write_identity,
)
from quiesce_node.membership.bootstrap import Bootstrap
from tests.support.sampling import EXHAUSTIVE

INITIAL_MEMBERS = (1, 2, 3)


def create_node(directory: Path, node_id: int, members: tuple[int, ...] = INITIAL_MEMBERS) -> Bootstrap:
    write_bootstrap_record(directory, BootstrapRecord(frozenset()))
    write_identity(
        directory, NodeIdentity.from_lineage(node_id, Lineage("", "shop"), {node: f"h:{node}" for node in members})
    )
    return restart(directory)


def restart(directory: Path) -> Bootstrap:
    return Bootstrap(directory, require_identity(directory))


def build_waiting_response(cluster_id: str) -> MeetResponse:
    return MeetResponse(cluster_id=cluster_id)


def build_participating_response(cluster_id: str) -> MeetResponse:
    return MeetResponse(cluster_id=cluster_id, has_met_all=True)


def test_cluster_id_is_agreed_after_all_members_report_it(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 2)
    meeting.process_response(3, build_waiting_response(""))
    assert meeting.missing_members == {1, 3}
    meeting.process_response(1, build_waiting_response("a"))
    assert meeting.missing_members == {3}
    meeting.process_response(3, build_waiting_response("a"))
    assert not meeting.missing_members
    assert require_identity(tmp_path).cluster_id == ""
    assert meeting.commit_cluster_id().lineage == require_identity(tmp_path).lineage == Lineage("a", "shop")
    assert read_bootstrap_record(tmp_path) is None


def test_proposed_id_is_random_and_survives_restart(tmp_path: Path) -> None:
    proposal = create_node(tmp_path, 1).record_and_build_response(2).cluster_id
    assert restart(tmp_path).record_and_build_response(3).cluster_id == proposal
    assert create_node(tmp_path, 1).record_and_build_response(2).cluster_id not in (proposal, "shop", "")


def test_member_with_recorded_response_may_already_participate(tmp_path: Path) -> None:
    proposal = create_node(tmp_path, 1).record_and_build_response(2).cluster_id
    meeting = restart(tmp_path)
    meeting.process_response(2, build_participating_response(proposal))
    assert meeting.missing_members == {3}


def test_participating_member_without_recorded_response_means_lost_directory(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1)
    proposal = meeting.record_and_build_response(3).cluster_id
    with pytest.raises(DirectoryLost, match="node 2 reports"):
        meeting.process_response(2, build_participating_response(proposal))


def test_a_directory_of_an_earlier_installation_does_not_get_the_new_id(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 3)
    meeting.process_response(1, build_waiting_response("earlier"))
    meeting.record_and_build_response(1)
    with pytest.raises(DirectoryLost):
        restart(tmp_path).process_response(1, build_participating_response("new"))


def test_unrecorded_response_is_not_sent(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1)
    shutil.rmtree(tmp_path)
    with pytest.raises(DiskFailed):
        meeting.record_and_build_response(2)
    with pytest.raises(DirectoryLost):
        meeting.process_response(2, MeetResponse(has_met_all=True))


def test_concurrent_responses_are_all_recorded(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1, tuple(range(1, 40)))
    with ThreadPoolExecutor(8) as pool:
        assert not any(answer.has_met_all for answer in pool.map(meeting.record_and_build_response, range(2, 40)))
    assert read_bootstrap_record(tmp_path).answered == set(range(2, 40))


def test_response_after_commit_does_not_restart_bootstrap(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1)
    proposal = meeting.record_and_build_response(2).cluster_id
    meeting.commit_cluster_id()
    assert meeting.record_and_build_response(3) == build_participating_response(proposal)
    assert read_bootstrap_record(tmp_path) is None


def test_a_damaged_or_missing_record_is_reported(tmp_path: Path) -> None:
    create_node(tmp_path, 2).record_and_build_response(3)
    content = (tmp_path / "meeting").read_text()
    at = content.rindex("3")
    (tmp_path / "meeting").write_text(content[:at] + "1" + content[at + 1 :])
    with pytest.raises(DamagedStore, match="meeting"):
        restart(tmp_path)
    (tmp_path / "meeting").unlink()
    with pytest.raises(DamagedStore, match="cluster id is missing"):
        restart(tmp_path)


class Machine:
    """An initial member: its process may die, and its disk may be lost."""

    def __init__(self, directory: Path, node_id: int) -> None:
        self.directory = directory
        self.node_id = node_id
        self.lost = self.refused = False
        # The machines whose present directories may rely on votes that this one has forgotten.
        self.witnesses: set[Machine] = set()
        self.install()

    def install(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir()
        self.meeting: Bootstrap | None = create_node(self.directory, self.node_id)

    def restart(self) -> None:
        self.meeting = restart(self.directory) if read_bootstrap_record(self.directory) is not None else None

    @property
    def cluster_id(self) -> str:
        return require_identity(self.directory).cluster_id

    def lose(self, others: list[Machine]) -> None:
        self.lost = True
        for other in others:
            other.witnesses.discard(self)
            if self.cluster_id and other.cluster_id:
                self.witnesses.add(other)
        self.install()

    def ask(self, other: Machine, *, answer_lost: bool = False, crash: bool = False) -> None:
        if self.meeting is None or self.refused or other.refused:
            return
        if self.meeting.missing_members:
            answer = (
                other.meeting.record_and_build_response(self.node_id)
                if other.meeting
                else build_participating_response(other.cluster_id)
            )
            try:
                if not answer_lost:
                    self.meeting.process_response(other.node_id, answer)
            except QuiesceError as error:
                if not isinstance(error, DirectoryLost):
                    raise
                self.refused = True
                return
        if not self.meeting.missing_members:
            record = read_bootstrap_record(self.directory)
            self.meeting.commit_cluster_id()
            if crash:
                # The id is written, but the record is not removed yet.
                write_bootstrap_record(self.directory, record)
            self.restart()


@pytest.mark.parametrize("seed", range(150 if EXHAUSTIVE else 25))
def test_members_never_have_two_ids_and_a_lost_directory_never_takes_part(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any order of questions, lost answers, crashes and lost disks."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    rng = random.Random(seed)
    machines = [Machine(tmp_path / str(node), node) for node in INITIAL_MEMBERS]
    unlucky = rng.sample(machines, rng.randint(0, 2))

    def check() -> None:
        assert len({machine.cluster_id for machine in machines} - {""}) <= 1
        assert not any(machine.witnesses and machine.cluster_id for machine in machines)
        assert not any(machine.refused and not machine.lost for machine in machines)

    for _ in range(rng.randint(0, 80)):
        asking, other = rng.sample(machines, 2)
        match rng.randrange(12):
            case 0:
                asking.restart()
            case 1 if asking in unlucky:
                asking.lose([machine for machine in machines if machine is not asking])
            case _:
                asking.ask(other, answer_lost=rng.random() < 0.3, crash=rng.random() < 0.3)
        check()
    for asking, other in [*itertools.permutations(machines, 2)] * 4:
        asking.ask(other)
    check()
    if not any(machine.refused for machine in machines):
        assert all(machine.meeting is None for machine in machines)
