"""Sets some limits of the product to very small values, so that runs reach them often."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

from quiesce_core.schema import write_budget
from quiesce_node.raft import applier
from quiesce_node.state import replicated_state, sessions, user_work

_SMALL_LIMITS: list[tuple[ModuleType, str, tuple[int, ...]]] = [
    # A run can have several small limits. The cluster still makes progress with each of these values.
    (sessions, "MAX_SESSIONS", (2, 4)),
    (sessions, "MAX_OUTCOMES", (2, 5)),
    (sessions, "OUTCOMES", (3, 10)),
    (sessions, "OUTCOMES_BYTES", (200, 1_000)),
    (replicated_state, "FLUSH_BYTES", (1, 300)),
    (replicated_state, "FLUSH_INDEX_BYTES", (1, 60)),
    (applier, "MERGED_BYTES", (0, 300)),
    # Some writes of two records are above these budgets, depending on the stored records and the indexes.
    (write_budget, "WRITE_WORK", (186_000, 262_000)),
    (user_work, "UNAPPLIED_WORK", (1, 50_000)),
    (user_work, "MIN_COUNTED_WORK", (0, 20_000)),
]
_DEFAULT_LIMITS = {(module, name): getattr(module, name) for module, name, _ in _SMALL_LIMITS}


@contextmanager
def override_limits(seed: int) -> Iterator[dict[str, int]]:
    """Set the limits for a run, and yield the changed ones. Afterwards, restore the values of the daemon."""
    rng = random.Random(f"{seed} bounds")
    few = rng.random() < 0.5
    changed = {}
    for module, name, values in _SMALL_LIMITS:
        value = rng.choice(values)
        # Few writes have two operations, so more runs need a small budget.
        if (few and rng.random() < 0.4) or (module in (write_budget, user_work) and seed % 3 == 0):
            setattr(module, name, value)
            changed[name] = value
    try:
        yield changed
    finally:
        for module, name, _ in _SMALL_LIMITS:
            setattr(module, name, _DEFAULT_LIMITS[module, name])
