"""The marker that the only initial member writes before its cluster grows."""

import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.errors import ClusterAlreadyExists, MembershipChangeRefused
from quiesce.internal.v1.peer_pb2 import Membership
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_node.membership.sole_member import check_no_members_recorded, record_first_member


@pytest.mark.parametrize(("level", "held", "is_refused"), [(5, True, True), (5, False, False), (6, True, False)])
async def test_marker_precedes_the_repository_unless_the_cluster_can_roll_back_to_0_7_0(
    tmp_path: Path, level: int, held: bool, is_refused: bool
) -> None:
    location = tmp_path / "backups"
    config: Any = SimpleNamespace(
        node_id=1, members={1: "a:7101"}, await_restore=False, repository=str(location), cluster_name="shop"
    )
    state: Any = SimpleNamespace(
        membership=Membership(nodes=[{"node_id": 1}]), level=ClusterLevel(level=level, held=held)
    )
    with pytest.raises(MembershipChangeRefused) if is_refused else contextlib.nullcontext():
        await record_first_member(config, state, "b:7101", 60)
    if is_refused:
        assert not location.exists()
    else:
        with pytest.raises(ClusterAlreadyExists):
            await check_no_members_recorded(config)
