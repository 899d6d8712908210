"""The initial members of a new cluster meet, and agree on its id."""

from __future__ import annotations

import itertools
import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nodes.data_directory import Identity, MeetingRecord, identity_of, read_meeting, write_identity, write_meeting
from nodes.membership.new_cluster import Meeting
from quiesce.errors import DamagedStore, DirectoryLost, DiskFailed
from quiesce.snapshot.containers import seal
from quiesce.snapshot.history import Lineage
from quiesce.v1.peer_pb2 import MeetResponse

INITIAL_MEMBERS = (1, 2, 3)


def create_node(directory: Path, node_id: int, members: tuple[int, ...] = INITIAL_MEMBERS) -> Meeting:
    write_meeting(directory, MeetingRecord(frozenset()))
    write_identity(directory, Identity.of(node_id, Lineage("", "shop"), {node: f"h:{node}" for node in members}))
    return restart(directory)


def restart(directory: Path) -> Meeting:
    return Meeting(directory, identity_of(directory))


def waiting(cluster_id: str) -> MeetResponse:
    return MeetResponse(cluster_id=cluster_id)


def taking_part(cluster_id: str) -> MeetResponse:
    return MeetResponse(cluster_id=cluster_id, has_met_all=True)


def test_a_member_has_an_id_after_all_others_have_named_it(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 2)
    meeting.hear(3, waiting(""))
    assert meeting.missing == {1, 3}
    meeting.hear(1, waiting("a"))
    assert meeting.missing == {3}
    meeting.hear(3, waiting("a"))
    assert not meeting.missing
    assert identity_of(tmp_path).cluster_id == ""
    assert meeting.end().lineage == identity_of(tmp_path).lineage == Lineage("a", "shop")
    assert read_meeting(tmp_path) is None


def test_the_proposal_is_random_and_survives_a_restart(tmp_path: Path) -> None:
    proposal = create_node(tmp_path, 1).answer(2).cluster_id
    assert restart(tmp_path).answer(3).cluster_id == proposal
    assert create_node(tmp_path, 1).answer(2).cluster_id not in (proposal, "shop", "")


def test_a_member_that_was_answered_may_take_part_already(tmp_path: Path) -> None:
    proposal = create_node(tmp_path, 1).answer(2).cluster_id
    meeting = restart(tmp_path)
    meeting.hear(2, taking_part(proposal))
    assert meeting.missing == {3}


def test_a_member_that_takes_part_without_an_answer_knew_another_directory(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1)
    proposal = meeting.answer(3).cluster_id
    with pytest.raises(DirectoryLost, match="node 2 reports"):
        meeting.hear(2, taking_part(proposal))


def test_a_directory_of_an_earlier_installation_does_not_get_the_new_id(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 3)
    meeting.hear(1, waiting("earlier"))
    meeting.answer(1)
    with pytest.raises(DirectoryLost):
        restart(tmp_path).hear(1, taking_part("new"))


def test_with_a_member_of_the_previous_version_the_name_is_the_id(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 2)
    meeting.answer(3)
    meeting.hear(3, MeetResponse(has_met_all=True))
    meeting.hear(1, waiting("random"))
    assert meeting.missing == {1}
    meeting.hear(1, waiting("shop"))
    assert not meeting.missing
    assert meeting.end().cluster_id == "shop"


def test_a_meeting_that_the_previous_version_began_keeps_its_id(tmp_path: Path) -> None:
    (tmp_path / "meeting").write_bytes(seal({"answered": [2]}))
    write_identity(tmp_path, Identity(1, "shop", {1: "h:1", 2: "h:2"}))
    meeting = restart(tmp_path)
    meeting.hear(2, taking_part("shop"))
    assert not meeting.missing
    assert meeting.end().cluster_id == "shop"


def test_an_answer_that_was_not_recorded_is_not_sent(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1)
    shutil.rmtree(tmp_path)
    with pytest.raises(DiskFailed):
        meeting.answer(2)
    with pytest.raises(DirectoryLost):
        meeting.hear(2, MeetResponse(has_met_all=True))


def test_simultaneous_answers_are_all_recorded(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1, tuple(range(1, 40)))
    with ThreadPoolExecutor(8) as pool:
        assert not any(answer.has_met_all for answer in pool.map(meeting.answer, range(2, 40)))
    assert read_meeting(tmp_path).answered == set(range(2, 40))


def test_an_answer_after_the_end_does_not_begin_again(tmp_path: Path) -> None:
    meeting = create_node(tmp_path, 1)
    proposal = meeting.answer(2).cluster_id
    meeting.end()
    assert meeting.answer(3) == taking_part(proposal)
    assert read_meeting(tmp_path) is None


def test_a_damaged_or_missing_record_is_reported(tmp_path: Path) -> None:
    create_node(tmp_path, 2).answer(3)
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
        self.directory, self.node_id = directory, node_id
        self.lost = self.refused = False
        # The machines whose present directories may rely on votes that this one has forgotten.
        self.witnesses: set[Machine] = set()
        self.install()

    def install(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir()
        self.meeting: Meeting | None = create_node(self.directory, self.node_id)

    def restart(self) -> None:
        self.meeting = restart(self.directory) if read_meeting(self.directory) is not None else None

    @property
    def cluster_id(self) -> str:
        return identity_of(self.directory).cluster_id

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
        if self.meeting.missing:
            answer = other.meeting.answer(self.node_id) if other.meeting else taking_part(other.cluster_id)
            try:
                if not answer_lost:
                    self.meeting.hear(other.node_id, answer)
            except DirectoryLost:
                self.refused = True
                return
        if not self.meeting.missing:
            record = read_meeting(self.directory)
            self.meeting.end()
            if crash:
                # The id is written, but the record is not removed yet.
                write_meeting(self.directory, record)
            self.restart()


@pytest.mark.parametrize("seed", range(150))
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
