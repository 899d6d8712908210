"""Damage in the store of one node. The node must repair itself while the next faults go on."""

import contextlib
from random import Random

from quiesce_core.base.leases import is_in_service
from tests.robustness.chaos.fault_context import DamagedNode, FaultContext, FaultIneffective
from tests.robustness.chaos.faults.fault import Fault
from tests.robustness.chaos.faults.processes import choose
from tests.robustness.disk_damage.files import Damage, NothingToDamage, Target, damage_files, forget_repairs

# Maximum time without other faults. It covers a scrub pass of the other nodes, which runs at low priority.
_REPAIRED_WITHIN_S = 240.0
# No store can be opened after these.
_FATAL_DAMAGES = (
    (Target.MANIFEST, Damage.DELETED),
    (Target.MANIFEST, Damage.EMPTIED),
    (Target.CURRENT, Damage.ZEROED),
)
# These may look like a crash, or hit a file that is no longer needed.
# Damage inside a table is left to the suite disk-damage,
# because it can stay hidden until the next scrub, and another node would be damaged by then.
_OTHER_DAMAGES = (
    (Target.MANIFEST, Damage.TAIL_CUT),
    (Target.MANIFEST, Damage.FLIPPED),
    (Target.OLD_WAL, Damage.EMPTIED),
    (Target.LAST_WAL, Damage.ZEROED),
    (Target.TABLE, Damage.DELETED),
    (Target.TABLE, Damage.TRUNCATED),
    (Target.STORE_DIRECTORY, Damage.DELETED),
)


class DamageStore(Fault):
    """Stops or kills a node, damages its store, and starts it again."""

    def __init__(self, *, is_fatal: bool) -> None:
        self._is_fatal = is_fatal

    async def prepare(self, field: FaultContext) -> None:
        await wait_for_repair(field)

    async def begin(self, field: FaultContext, rng: Random) -> str:
        nodes = field.nodes
        (node,) = await choose(field, rng, rng.choice(["leader", "one"]))
        # If another fault has ended the node, that fault starts it again.
        was_running = nodes.daemons[node].running
        await rng.choice([nodes.kill, nodes.end])([node])
        try:
            return self._damage_store(field, node, rng)
        finally:
            if was_running:
                await nodes.start([node])

    def _damage_store(self, field: FaultContext, node: int, rng: Random) -> str:
        data = field.nodes.get_data(node)
        forget_repairs(data)
        damages = _FATAL_DAMAGES if self._is_fatal else _OTHER_DAMAGES
        for target, damage in rng.sample(damages, len(damages)):
            with contextlib.suppress(NothingToDamage):
                description = damage_files(data, target, damage, rng)
                field.damaged = DamagedNode(node, field.recorder.seconds())
                return f"damage node {node}, {description}"
        raise FaultIneffective(f"node {node} has no store yet")


async def wait_for_repair(field: FaultContext) -> None:
    """Wait until the damaged node, if there is one, serves again. No other fault may be in force."""
    damaged = field.damaged
    watch = field.watch
    recorder = field.recorder
    if damaged is None:
        return
    node = damaged.node

    def is_over() -> bool:
        if node not in field.nodes.ids or recorder.violated.is_set():
            return True
        status = watch.status.get(node)
        if status is None or not is_in_service(status):
            return False
        return min(watch.read_at[node], watch.status_at[node]) > damaged.since_s

    try:
        await field.until(is_over, _REPAIRED_WITHIN_S, f"the damaged node {node} serves again")
    except FaultIneffective as error:
        recorder.violate(f"{error}\n{field.nodes.daemons[node].tail()}")
    if status := watch.status.get(node):
        recorder.note(f"the damaged node {node} reports {len(status.repair.repairs)} repairs")
    field.damaged = None
