"""quiesce nodes add --promote: what its user sees while a node does not catch up."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest

from quiesce.errors import MembershipChangeRefused
from quiesce_tools.cli.commands import nodes
from quiesce_tools.cli.output import Output


def test_stalled_promotion_reports_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(nodes.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(nodes.time, "sleep", lambda _: now.__setitem__(0, now[0] + 1))
    # The node gets entries for 20 s, then it is silent for 25 s.
    matches = iter([*range(20), *[20] * 25])

    def promote(_node: int) -> None:
        if (match := next(matches, None)) is not None:
            raise MembershipChangeRefused(detail="node 4 does not answer", match_index=match, last_index=30)

    err = io.StringIO()
    client = SimpleNamespace(admin=SimpleNamespace(promote_node=promote))
    nodes._promote_when_caught_up(Output(out=io.StringIO(), err=err), client, 4, deadline_s=100)  # type: ignore[arg-type]
    assert err.getvalue().count("Still waiting: node 4 does not answer.") == 2
