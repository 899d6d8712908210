"""What the user of `quiesce nodes` sees while a new node catches up, or fails to."""

from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.errors import MembershipChangeRefused, NoLeader
from quiesce.rpc.conversion import to_model
from quiesce.v1.node_pb2 import Member, MemberList, NodeStatus
from quiesce_cli.node_report import build_node_reports
from quiesce_cli.terminal.commands.cluster import nodes
from quiesce_cli.terminal.main import run

ADD_NODE = ["nodes", "add", "4=10.0.0.4:7101", "--promote"]
# In place of a match index, this stands for a second in which the cluster has no leader.
LEADERLESS = -1


def script_cluster(monkeypatch: pytest.MonkeyPatch, steps: list[tuple[int, dict[str, Any]]]) -> None:
    """Refuse to promote node 4 once a second. Each step is its match index, and the fields of its state transfer."""
    now = [0.0]

    def sleep(_seconds: float) -> None:
        now[0] += 1

    monkeypatch.setattr(nodes, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    members = to_model(MemberList(members=[{"node_id": 1, "address": "a:1"}], leader_id=1))

    def promote(_node: int) -> object:
        if now[0] < len(steps):
            match, _ = steps[int(now[0])]
            if match == LEADERLESS:
                now[0] += 1
                raise NoLeader
            raise MembershipChangeRefused(detail="node 4 does not answer", match_index=match, last_index=30)
        return members

    def get_status(_node: int) -> object:
        _, transfer = steps[int(now[0])]
        return to_model(NodeStatus(state_transfers=[{"node_id": 4, **transfer}] if transfer else []))

    admin = SimpleNamespace(
        add_node=lambda *_: members, members=lambda: members, promote_node=promote, status=get_status
    )
    monkeypatch.setattr(nodes, "connect_cluster", lambda *_: SimpleNamespace(admin=admin))


def test_stalled_promotion_reports_its_reason(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # The node gets entries for 20 s, then it is silent for 25 s.
    script_cluster(monkeypatch, [(match, {}) for match in [*range(20), *[20] * 25]])
    assert run(ADD_NODE) == 0
    assert capsys.readouterr().err.count("Still waiting: node 4 does not answer.") == 2


def test_wait_does_not_expire_while_the_store_arrives_or_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    receiving = [(0, {"total_bytes": 60, "received_bytes": size}) for size in range(60)]
    installing = [(0, {"total_bytes": 60, "received_bytes": 60, "installing": True})] * 60
    script_cluster(monkeypatch, receiving + installing)
    assert run([*ADD_NODE, "--wait", "20s"]) == 0


def test_wait_expires_if_the_node_lacks_disk_space(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    script_cluster(monkeypatch, [(0, {"needed_free_bytes": 5 << 30, "free_bytes": 2 << 30})] * 60)
    assert run([*ADD_NODE, "--wait", "20s"]) != 0
    assert "node 4 needs 5.0 GiB of free disk space, but has 2.0 GiB" in capsys.readouterr().err


@pytest.mark.parametrize(("leaderless_s", "succeeds"), [(15, True), (25, False)])
def test_wait_includes_the_time_without_a_leader(
    monkeypatch: pytest.MonkeyPatch, leaderless_s: int, succeeds: bool
) -> None:
    script_cluster(monkeypatch, [(LEADERLESS, {})] * leaderless_s)
    assert (run([*ADD_NODE, "--wait", "20s"]) == 0) == succeeds


def test_receiver_that_cannot_verify_tokens_is_listed_as_catching_up() -> None:
    leader = NodeStatus(node_id=1, state_transfers=[{"node_id": 4, "total_bytes": 60}])
    _, receiver = build_node_reports([(Member(node_id=1), leader), (Member(node_id=4, learner=True), NoLeader())])
    assert (receiver.role, receiver.serving) == ("learner", "catching up")


@pytest.mark.parametrize(("remains_learner", "expected_ids"), [(True, []), (False, [1004])])
def test_replace_promotes_only_the_successor_of_a_voter(
    monkeypatch: pytest.MonkeyPatch, remains_learner: bool, expected_ids: list[int]
) -> None:
    member_list = MemberList(
        members=[{"node_id": 1004, "address": "d:4", "learner": True}],
        removed_node_ids=[4],
        replacements=[{"node_id": 4, "successor_id": 1004, "remains_learner": remains_learner}],
    )
    members = to_model(member_list)
    promoted_ids: list[int] = []
    admin = SimpleNamespace(replace_node=lambda *_: members, members=lambda: members, promote_node=promoted_ids.append)
    monkeypatch.setattr(nodes, "connect_cluster", lambda *_: SimpleNamespace(admin=admin))
    assert run(["nodes", "replace", "4", "--yes"]) == 0
    assert promoted_ids == expected_ids
