"""Builds components without the limits that a daemon gives them. A test passes only the limit that it is about."""

import math
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.serving.proposals import Proposer


def build_proposer(consensus: Any, clock: Any, level: Any, **guards: Any) -> Proposer:
    no_limits: dict[str, Any] = {
        "apply_seconds": {},
        "admit_command": lambda _size, _may_use_reserve: nullcontext(),
        "compute_work_limit": lambda _user: 0,
        "promotion_check": SimpleNamespace(is_holding=False, is_overdue=False, confirm=lambda _check_id: 0),
    }
    return Proposer(consensus, clock, level, **no_limits | guards)


def build_consensus_options(**options: Any) -> ConsensusOptions:
    endless_disk: dict[str, Any] = {
        "accepts_append": lambda _size: True,
        "is_space_low": lambda: False,
        "get_spare_bytes": lambda: math.inf,
        "get_reserve_bytes": lambda: 0,
    }
    return ConsensusOptions(**endless_disk | options)
