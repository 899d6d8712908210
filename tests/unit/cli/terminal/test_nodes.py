"""quiesce nodes add --promote: what its user sees while a node does not catch up."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from quiesce import reasons
from quiesce.rpc.conversion import to_model
from quiesce.v1.node_pb2 import MemberList
from quiesce_cli.terminal.commands.cluster import nodes
from quiesce_cli.terminal.main import run


def test_stalled_promotion_reports_its_reason(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = [0.0]
    monkeypatch.setattr(nodes.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(nodes.time, "sleep", lambda _: now.__setitem__(0, now[0] + 1))
    # The node gets entries for 20 s, then it is silent for 25 s.
    matches = iter([*range(20), *[20] * 25])

    def promote(_node: int) -> object:
        if (match := next(matches, None)) is not None:
            raise reasons.membership_change_refused(detail="node 4 does not answer", match_index=match, last_index=30)
        return to_model(MemberList())

    admin = SimpleNamespace(
        add_node=lambda *_: to_model(MemberList(members=[{"node_id": 1, "address": "a:1"}])), promote_node=promote
    )
    monkeypatch.setattr(nodes, "connect_cluster", lambda *_: SimpleNamespace(admin=admin))
    assert run(["nodes", "add", "4=10.0.0.4:7101", "--promote"]) == 0
    assert capsys.readouterr().err.count("Still waiting: node 4 does not answer.") == 2
