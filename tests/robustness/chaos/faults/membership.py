"""Changes of the membership under load and during other faults."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

from quiesce import AsyncClient
from quiesce.errors import QuiesceError
from tests.robustness.chaos.fault_context import FaultContext
from tests.robustness.chaos.faults.fault import Fault
from tests.robustness.chaos.faults.processes import choose

# Maximum time after everything is healed. It covers the copy of the store, some elections, and the end of the old node.
_DONE_WITHIN_S = 120.0
_AGAIN_S = 0.3


class ReplaceNode(Fault):
    """Adds a new node, waits until it is a voter, and removes an old node. The old node must then end."""

    def __init__(self, who: str) -> None:
        self._who = who
        self._old = self._new = 0
        self._replacing: asyncio.Task[None] | None = None
        self._last = "nothing was tried"

    async def begin(self, field: FaultContext, rng: Random) -> str:
        (self._old,) = await choose(field, rng, self._who)
        if self._old == field.nodes.backup_replica:
            # The new node will vote, so it must replace a voter.
            self._old = rng.choice(field.nodes.voter_ids)
        self._new = field.nodes.new()
        self._replacing = asyncio.create_task(self._replace(field))
        return f"replace node {self._old} ({self._who}) by {self._new} at {field.place(self._new)}"

    async def finish(self, field: FaultContext) -> None:
        assert self._replacing is not None
        ended = asyncio.create_task(field.recorder.violated.wait())
        await asyncio.wait({self._replacing, ended}, timeout=_DONE_WITHIN_S, return_when=asyncio.FIRST_COMPLETED)
        ended.cancel()
        if self._replacing.done():
            self._replacing.result()
            return
        self._replacing.cancel()
        # If the run has already failed for another reason, the replacement had no time to finish.
        if not field.recorder.violated.is_set():
            text = f"node {self._old} is not replaced by {self._new} for {_DONE_WITHIN_S:g} s: {self._last}"
            field.recorder.violate(text)

    async def _replace(self, field: FaultContext) -> None:
        addresses = [field.nodes.addresses[node] for node in field.nodes.ids if node != self._new]
        async with AsyncClient(addresses, timeout=5, name="members") as client:
            admin = client.admin
            address = field.nodes.addresses[self._new]
            await self._insist("adding", lambda: admin.add_node(self._new, address), field)
            await field.nodes.start([self._new])
            await self._insist("promoting", lambda: admin.promote_node(self._new), field)
            await self._insist("removing", lambda: admin.remove_node(self._old), field)
        self._last = "it is removed and does not end"
        try:
            await field.nodes.left(self._old, _DONE_WITHIN_S)
        except TimeoutError as error:
            field.recorder.violate(str(error))
        field.recorder.note(f"node {self._old} is replaced by {self._new}")

    async def _insist(self, what: str, change: Callable[[], Awaitable[object]], field: FaultContext) -> None:
        """Repeat a change until it succeeds. It can be refused until other faults are over."""
        while True:
            try:
                await change()
            except QuiesceError as error:
                self._last = f"{what}: {error.message()}"
                await asyncio.sleep(_AGAIN_S)
            else:
                field.recorder.note(f"members: {what} is done")
                return
