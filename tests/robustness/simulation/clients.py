"""Clients that behave like the client library: they use sessions, retry at other nodes, and give up at a deadline."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from quiesce.client.writes import ClientSession
from quiesce.errors import NoLeader, NotLeader, QuiesceError, Unavailable
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.v1.records_pb2 import OpenSessionRequest
from quiesce_node.store import StoreView
from tests.robustness.simulation.effects import ask

if TYPE_CHECKING:
    from tests.robustness.simulation.node import SimulatedNode
    from tests.robustness.simulation.simulator import Simulator

_TRIES = 4


@dataclass(slots=True)
class Request:
    """A command of a client. `ended` is called with its outcome, or with None if the outcome is unknown."""

    command: Command
    ended: Callable[[Outcome | None], None]
    deadline: int
    # Whether a retry after a lost answer is safe.
    again: bool
    session: ClientSession | None = None
    attempt: int = 0
    unsure: bool = False
    done: bool = False


@dataclass(slots=True)
class ClientRead:
    """A read of a client."""

    look: Callable[[StoreView], None]
    failed: Callable[[], None]
    stale: bool
    deadline: int
    attempt: int = 0
    done: bool = False


@dataclass(slots=True)
class SimulatedClient:
    """Sends requests and reads. The workload decides what to send."""

    name: str
    world: Simulator
    rng: random.Random
    patience_us: int
    session: ClientSession | None = None
    opening: bool = False
    leader: int = 0
    waiting: list[Callable[[], None]] = field(default_factory=list)

    # --- writes

    def request(self, command: Command, ended: Callable[[Outcome | None], None], *, again: bool) -> None:
        """Send a command outside of a session."""
        self._try(Request(command, ended, self._deadline(), again))

    def write(self, command: Command, ended: Callable[[Outcome | None], None], *, deadline: int | None = None) -> None:
        """Send a write in the session of this client. If there is no session, open one first."""
        deadline = deadline or self._deadline()
        if self.session is None or self.session.free_slots <= 0:
            self.waiting.append(lambda: self.write(command, ended, deadline=deadline))
            self._open()
            return
        session = self.session
        request = command.write
        request.session_id = session.session_id
        request.sequence = session.allocate_sequence()
        request.acknowledged_through = session.acknowledged_through
        self._try(Request(command, ended, deadline, True, session))

    def _open(self) -> None:
        if self.opening:
            return
        self.opening = True

        def opened(outcome: Outcome | None) -> None:
            self.opening = False
            if outcome is not None and outcome.HasField("open_session"):
                self.session = ClientSession(outcome.open_session.session_id)
                waiting = self.waiting
                self.waiting = []
                for go_on in waiting:
                    go_on()
            else:
                self._open()

        self.request(Command(open_session=OpenSessionRequest(client=self.name)), opened, again=True)

    def _target(self) -> SimulatedNode:
        ids = self.world.ids
        return self.world.nodes[self.leader if self.leader in ids else self.rng.choice(ids)]

    def _deadline(self) -> int:
        return self.world.scheduler.now + self.patience_us

    def _try(self, request: Request) -> None:
        scheduler = self.world.scheduler
        if request.done:
            return
        if scheduler.now >= request.deadline:
            self._end(request, None)
            return
        request.attempt += 1
        attempt = request.attempt
        node = self._target()
        command = Command()
        command.CopyFrom(request.command)

        def answer(outcome: Outcome | QuiesceError) -> None:
            self.world.network.call(lambda: self._answered(request, attempt, outcome))

        self.world.network.call(lambda: ask(node, lambda one: one.propose(command, answer), answer))
        scheduler.after(self.patience_us // _TRIES, lambda: self._late(request, attempt))

    def _late(self, request: Request, attempt: int) -> None:
        if not request.done and request.attempt == attempt:
            self.leader = 0
            self._unsure(request)

    def _unsure(self, request: Request) -> None:
        request.unsure = True
        if request.again:
            self._try(request)
        else:
            self._end(request, None)

    def _answered(self, request: Request, attempt: int, answer: Outcome | QuiesceError) -> None:
        if request.done:
            return
        if isinstance(answer, Outcome) and answer.failure.reason == "USER_THROTTLED":
            self.world.counts["throttled"] += 1
            if attempt == request.attempt:
                self._try(request)
        elif isinstance(answer, Outcome):
            expired = answer.HasField("failure") and answer.failure.reason in ("SESSION_EXPIRED", "OUTCOME_FORGOTTEN")
            if expired and request.session is not None:
                self._expired(request)
            else:
                self._end(request, answer)
        elif attempt != request.attempt:
            # An error for an earlier attempt, which has already been given up. It does not prove that the write was not
            # applied.
            return
        elif isinstance(answer, NotLeader | NoLeader | Unavailable):
            named = answer.fields.get("leader_address", "0") if isinstance(answer, NotLeader) else "0"
            self.leader = int(named)
            pause = self.rng.randint(1, self.world.plan.tick_us * 2)
            request.attempt += 1
            self.world.scheduler.after(pause, lambda: self._try(request))
        else:
            self.leader = 0
            self._unsure(request)

    def _expired(self, request: Request) -> None:
        if self.session is request.session:
            self.session = None
        if request.unsure:
            self._end(request, None)
            return
        request.done = True
        # The simulation allows so few sessions that clients would evict each other for ever if they did not pause.
        pause = self.rng.randint(1, self.world.plan.tick_us * 2)
        self.world.scheduler.after(pause, lambda: self.write(request.command, request.ended, deadline=request.deadline))

    def _end(self, request: Request, outcome: Outcome | None) -> None:
        request.done = True
        if request.session is not None:
            request.session.settle_sequence(request.command.write.sequence)
        request.ended(outcome)

    # --- reads

    def read(self, look: Callable[[StoreView], None], failed: Callable[[], None], *, stale: bool) -> None:
        """Read at any node. Either `look` is called once with the view, or `failed` is called."""
        self._ask(ClientRead(look, failed, stale, self._deadline()))

    def _ask(self, question: ClientRead) -> None:
        scheduler = self.world.scheduler
        if question.done:
            return
        if scheduler.now >= question.deadline:
            question.done = True
            question.failed()
            return
        question.attempt += 1
        attempt = question.attempt
        node = self.world.nodes[self.rng.choice(self.world.ids)]

        def answer(view: StoreView | QuiesceError) -> None:
            if question.done:
                return
            if isinstance(view, StoreView):
                question.done = True
                question.look(view)
            else:
                scheduler.after(self.world.plan.tick_us, lambda: self._ask(question))

        self.world.network.call(lambda: ask(node, lambda one: one.read(answer, stale=question.stale), answer))
        scheduler.after(
            self.patience_us // _TRIES,
            lambda: self._ask(question) if not question.done and question.attempt == attempt else None,
        )
