"""Sends each call to a suitable node, and retries on other nodes until it succeeds or its time is over.

`Attempts` decides how long an attempt may take, whether to retry, and which error to raise at the end. `Discovery`
finds the members, follows which of them is drained, and probes nodes that do not serve until they serve again.
`quiesce.client.routing` chooses the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import TYPE_CHECKING

from quiesce.client.combining import Departures
from quiesce.client.connections import Answer, Connection, Connections, Request, split_addresses
from quiesce.client.routing import (
    DrainSeen,
    Event,
    MembersSeen,
    NodeAnswered,
    NodeFailed,
    NodeNotLeading,
    NodeNotServing,
    Routing,
    To,
)
from quiesce.errors import (
    AwaitingRestore,
    DeadlineExceeded,
    NoAnswer,
    NoLeader,
    NotApplied,
    NotLeader,
    OutcomeUnknown,
    OutOfService,
    QuiesceError,
    Unavailable,
    WrongCluster,
    after_change,
)
from quiesce.limits import CLIENT_REQUESTS
from quiesce.records import arguments
from quiesce.rpc.tls import credentials_for
from quiesce.v1 import node_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable
ATTEMPT_TIMEOUT_S = 2.0
# The refusal of a retry says nothing about the attempts before it.
LOST_ATTEMPT = "An attempt got no answer, and may have been applied"


class Calls:
    """The calls of one client to one cluster."""

    def __init__(
        self, addresses: str | Sequence[str], *, timeout_s: float, attempt_timeout_s: float, token: str = ""
    ) -> None:
        self.timeout_s = arguments.seconds("timeout_s", timeout_s)
        self._attempt_timeout_s = arguments.seconds("attempt_timeout_s", attempt_timeout_s)
        self._random = Random()  # noqa: S311  for load balancing, not for security
        seeds = split_addresses(addresses)
        self._reads, writes = Departures(), Departures()
        self.connections = Connections(
            lambda channel: Connection(channel, self._reads, writes), credentials_for(",".join(seeds), token)
        )
        self.routing = Routing(seeds, self._random)
        self.discovery = Discovery(self.routing, self.connections)
        self._slots = {to: asyncio.Semaphore(CLIENT_REQUESTS) for to in To}
        # The node that gets the reads that wait now.
        self._reader: str | None = None

    async def close(self) -> None:
        """Cancel running calls and close the connections."""
        await self.discovery.close()
        await self.connections.close()

    def attempts(self, operation: str, repetition: Repetition, timeout_s: float | None = None) -> Attempts:
        """Return the state of the attempts for a call that begins now. Error messages name the `operation`."""
        total_s = self.timeout_s if timeout_s is None else arguments.seconds("timeout_s", timeout_s)
        return Attempts(operation, repetition, time.monotonic(), total_s, self._attempt_timeout_s, self._random)

    async def ask(
        self, select: Callable[[Connection], UnaryUnaryMultiCallable[Request, Answer]], request: Request, operation: str
    ) -> Answer:
        """Make a call that changes nothing. Any node that serves may answer it."""
        return await self.unary(select, request, self.attempts(operation, Repetition.NONE))

    async def change(
        self,
        select: Callable[[Connection], UnaryUnaryMultiCallable[Request, Answer]],
        request: Request,
        operation: str,
        repetition: Repetition,
        timeout_s: float | None = None,
    ) -> Answer:
        """Make a call that changes something. Only the leader answers it."""
        return await self.unary(select, request, self.attempts(operation, repetition, timeout_s), to=To.LEADER)

    async def unary(
        self,
        select: Callable[[Connection], UnaryUnaryMultiCallable[Request, Answer]],
        request: Request,
        attempts: Attempts,
        *,
        to: To = To.SERVING,
    ) -> Answer:
        """Call until a node answers, an error cannot be retried, or the time is over."""
        await self.discovery.ready(attempts)
        self.discovery.keep_up()
        slots = self._slots[to]
        await _take_slot(slots, attempts)
        try:
            while True:
                address = await self._next(to, attempts)
                limit_s = attempts.start(time.monotonic())
                try:
                    answer = await self.connections.call(address, select, request, attempts.operation, limit_s)
                except QuiesceError as error:
                    self.react(attempts, address, error)
                else:
                    self.routing.step(NodeAnswered(address), time.monotonic())
                    return answer
        finally:
            slots.release()

    async def stream(
        self,
        select: Callable[[Connection], UnaryStreamMultiCallable[Request, Answer]],
        request: Request,
        attempts: Attempts,
        *,
        to: To = To.SERVING,
    ) -> AsyncGenerator[Answer, None]:
        """Yield the answers of a stream. Other nodes are tried only before the first answer.

        The timeout of the call applies to the first answer, and then again to each further answer.
        """
        await self.discovery.ready(attempts)
        self.discovery.keep_up()
        while True:
            address = await self._next(to, attempts)
            first_s = attempts.start(time.monotonic())
            answers = self.connections.read(
                address, select, request, attempts.operation, first_s=first_s, idle_s=attempts.timeout_s
            )
            delivered = False
            try:
                async for answer in answers:
                    if not delivered:
                        delivered = True
                        self.routing.step(NodeAnswered(address), time.monotonic())
                    yield answer
                    attempts.started_s = time.monotonic()
                return
            except QuiesceError as error:
                self.react(attempts, address, error, final=delivered)
            finally:
                await answers.aclose()

    async def _next(self, to: To, attempts: Attempts) -> str:
        """Return the next node to ask. If all nodes were asked already, pause first."""
        first = to is To.SERVING and not attempts.tried
        address = self._shared() if first else self.routing.choose(to, time.monotonic(), attempts.tried)
        while address is None:
            await attempts.pause()
            attempts.tried.clear()
            address = self.routing.choose(to, time.monotonic())
        attempts.tried.add(address)
        attempts.address = address
        return address

    def _shared(self) -> str | None:
        """Return the node for a read. Reads that leave together share one, and so a call."""
        if self._reader is None or not self._reads.open:
            self._reader = self.routing.choose(To.SERVING, time.monotonic())
        return self._reader

    def react(self, attempts: Attempts, address: str, error: QuiesceError, *, final: bool = False) -> None:
        """Record a failed attempt. Raise its error if it was the `final` one, or if another attempt is not useful."""
        now_s = time.monotonic()
        again = attempts.learn(self.routing, address, error, now_s)
        if address == self._reader:
            # Further reads must not follow those that wait for this node.
            self._reader = None
        if self.routing.blocked(now_s):
            self.discovery.watch()
        if self.routing.doubtful:
            self.discovery.keep_up()
        if final or not again:
            with after_change(LOST_ATTEMPT, happened=attempts.unsure and attempts.repetition is not Repetition.NONE):
                raise attempts.verdict(error, now_s)


async def _take_slot(slots: asyncio.Semaphore, attempts: Attempts) -> None:
    """Wait until fewer than CLIENT_REQUESTS requests are on their way.

    Raises:
        NoAnswer: that took longer than the call may take.
    """
    if not slots.locked():
        await slots.acquire()
        return
    remaining_s = attempts.remaining_s(time.monotonic())
    try:
        async with asyncio.timeout(remaining_s):
            await slots.acquire()
    except TimeoutError:
        detail = f"{CLIENT_REQUESTS:,} earlier requests of this client have no answer yet"
        raise NoAnswer(addresses="the cluster", seconds=f"{remaining_s:.3g}", detail=detail) from None


# After a timeout, the next attempt gets this much more time. So calls that always take long can succeed.
GROWTH = 1.5
FIRST_PAUSE_S = 0.02
LAST_PAUSE_S = 1.0
# If less time than this is left, no further attempt is started.
MIN_S = 0.05


class Repetition(Enum):
    """What a second attempt does if the answer to the first one was lost."""

    # The call changes nothing.
    NONE = "none"
    # The second attempt finds the change already made, and gives the same answer.
    SAME = "same"
    # The second attempt would make the change twice, or fail because it is already made.
    TWICE = "twice"


def unanswered(error: QuiesceError) -> bool:
    """Whether the error only says that no answer arrived."""
    return isinstance(error, Unavailable | DeadlineExceeded | OutcomeUnknown)


def ambiguous(error: QuiesceError) -> bool:
    """Whether the call may have taken effect although it failed."""
    if isinstance(error, NotApplied) or (isinstance(error, Unavailable) and error.never_sent):
        return False
    return unanswered(error)


def why(error: QuiesceError | None) -> str:
    """Return why an attempt failed, without its time and nodes."""
    if error is None or type(error) is DeadlineExceeded:
        return "the time is over"
    # The end of the detail says most, as in "failed to connect to all addresses: Connection refused".
    return error.fields["detail"].rpartition(": ")[2] if "detail" in error.fields else error.message()


def said_by(address: str, error: QuiesceError) -> Event:
    """Return what an error says about the node that sent it."""
    match error:
        case NotLeader():
            return NodeNotLeading(address, error.fields.get("leader_address", ""))
        case NoLeader() | OutcomeUnknown():
            return NodeNotLeading(address, "")
        case OutOfService() | AwaitingRestore():
            return NodeNotServing(address)
        case Unavailable() | DeadlineExceeded():
            return NodeFailed(address)
        case _:
            return NodeAnswered(address)


@dataclass(slots=True)
class Attempts:
    """The state of a call's attempts. Times are seconds of the monotonic clock."""

    operation: str
    repetition: Repetition
    started_s: float
    timeout_s: float
    attempt_timeout_s: float
    random: Random
    # The node that was asked last.
    address: str = ""
    tried: set[str] = field(default_factory=set)
    slow: int = 0
    pauses: int = 0
    # Some attempt may have taken effect although it failed.
    unsure: bool = False
    last: QuiesceError | None = None
    # The nodes that were asked, in order.
    asked: dict[str, None] = field(default_factory=dict)
    # The seconds of the whole call, if these attempts are a part of it.
    whole_s: float = 0.0

    def part(self, timeout_s: float) -> Attempts:
        """Return the attempts for a part of this call. Their errors name the time and the nodes of the whole call."""
        return Attempts(
            self.operation,
            self.repetition,
            time.monotonic(),
            round(max(0.0, timeout_s), 2),
            self.attempt_timeout_s,
            self.random,
            last=self.last,
            asked=self.asked,
            whole_s=self.whole_s or self.timeout_s,
        )

    def remaining_s(self, now_s: float) -> float:
        """Return the seconds left for the call.

        Raises:
            QuiesceError: no time is left.
        """
        remaining_s = self.started_s + self.timeout_s - now_s
        if remaining_s < MIN_S:
            raise self.given_up()
        return remaining_s

    def start(self, now_s: float) -> float:
        """Begin an attempt, and return the seconds it may take.

        Raises:
            QuiesceError: no time is left.
        """
        remaining_s = self.remaining_s(now_s)
        if self.repetition is Repetition.TWICE:
            # There is no other attempt after a lost answer, so this attempt gets all the time.
            return remaining_s
        first_s = min(self.attempt_timeout_s, self.timeout_s / 3)
        limit_s = min(remaining_s, first_s * GROWTH**self.slow)
        # If the rest would be too short for another attempt, this attempt gets all of the remaining time.
        return remaining_s if remaining_s - limit_s < first_s / 4 else limit_s

    def learn(self, routing: Routing, address: str, error: QuiesceError, now_s: float) -> bool:
        """Record why an attempt failed, and return whether another attempt is useful."""
        routing.step(said_by(address, error), now_s)
        self.asked[address] = None
        # That another node leads does not explain why the leader gave no answer.
        if self.last is None or not isinstance(error, NotLeader):
            self.last = error
        self.slow += isinstance(error, DeadlineExceeded)
        if ambiguous(error):
            self.unsure = True
            return self.repetition is not Repetition.TWICE
        return error.retryable

    def verdict(self, error: QuiesceError, now_s: float) -> QuiesceError:
        """Return the error to raise if no other attempt is made."""
        return self.given_up(max(now_s - self.started_s, 0.1)) if ambiguous(error) else error

    def given_up(self, waited_s: float | None = None) -> QuiesceError:
        """Return the error to raise if no time is left, or after `waited_s` seconds.

        It names the time and the nodes of the whole call. It is NotApplied or OutcomeUnknown.
        """
        addresses = ", ".join(self.asked) or "any node"
        seconds = f"{round(waited_s or self.whole_s or self.timeout_s, 1):g}"
        if self.unsure and self.repetition is not Repetition.NONE:
            return OutcomeUnknown(detail=f"no answer from {addresses} within {seconds} s: {why(self.last)}")
        if self.last is None or unanswered(self.last):
            return NoAnswer(addresses=addresses, seconds=seconds, detail=why(self.last))
        if isinstance(self.last, NotLeader) and (leader := self.last.fields.get("leader_address")):
            return NoAnswer(
                addresses=leader, seconds=seconds, detail="it is the leader, but cannot be reached from here"
            )
        return self.last

    async def pause(self) -> None:
        """Pause before the same nodes are asked again. The pauses grow, and vary at random.

        Raises:
            QuiesceError: no time is left.
        """
        pause_s = min(FIRST_PAUSE_S * 2**self.pauses, LAST_PAUSE_S) * self.random.uniform(0.5, 1.0)
        if self.last is not None and "retry_ms" in self.last.fields:
            # Wait at least as long as the server asked. The random factor spreads clients that were refused together.
            asked_s = float(self.last.fields["retry_ms"]) / 1000
            pause_s = max(pause_s, asked_s * self.random.uniform(1.0, 1.5))
        self.pauses += 1
        # Half of the remaining time is kept for a last attempt.
        await asyncio.sleep(min(pause_s, self.remaining_s(time.monotonic()) / 2))


PROBE_TIMEOUT_S = 1.0
# Seconds between probes. The first ones are short, so that a recovered node is soon used again. They grow, because many
# clients must not overload a node that is down.
FIRST_PROBE_S = 0.2
LAST_PROBE_S = 2.0
# A client that makes calls asks for the members at least this often.
REFRESH_S = 5.0
# A node answers WatchDrain after this time at the latest. It is less than REFRESH_S, so the answer replaces that call.
DRAIN_WAIT_S = 4.0
# A client without calls for this time stops following drains, so that it costs the nodes nothing.
IDLE_S = 30.0
CLUSTER_KEY = "quiesce-cluster-id"


class Discovery:
    """Asks nodes for the members, and whether they serve."""

    def __init__(self, routing: Routing, connections: Connections[Connection]) -> None:
        self._routing = routing
        self._random = routing.random
        self._connections = connections
        self._seeds = list(routing.seeds)
        self._asking: asyncio.Task[QuiesceError | None] | None = None
        self._watching: asyncio.Task[None] | None = None
        self._following: asyncio.Task[None] | None = None
        # Set while `_following` runs, after the members were requested for the first time.
        self._drain_known = asyncio.Event()
        self._seen_s = self._used_s = 0.0
        self._closed = False
        self.cluster_id: str | None = None

    async def ready(self, attempts: Attempts) -> None:
        """Wait until the members and the drained node are known, or until the call has no time left.

        Raises:
            NoAnswer: no node answered.
        """
        known = self.cluster_id
        while self.cluster_id is None:
            attempts.asked.update(dict.fromkeys(self._seeds))
            remaining_s = attempts.remaining_s(time.monotonic())
            # All callers share one task, because many tasks may make their first call at the same time.
            if self._asking is None or self._asking.done():
                self._asking = asyncio.create_task(self._discover(self._seeds))
            asking = self._asking
            await asyncio.wait({asking}, timeout=remaining_s)
            if not asking.done() or (error := asking.result()) is None:
                continue
            if not (error.retryable or ambiguous(error)):
                raise error
            attempts.last = error
            await attempts.pause()
        if known is None:
            attempts.asked.clear()
        if self._closed:
            return
        self._used_s = time.monotonic()
        if self._following is None or self._following.done():
            self._following = asyncio.create_task(self._follow_drains(refresh=known is not None))
        if known is not None and not self._drain_known.is_set():
            # Without an answer the call continues: at worst it reaches the drained node.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(attempts.remaining_s(self._used_s) / 4):
                    await self._drain_known.wait()

    async def _follow_drains(self, *, refresh: bool) -> None:
        """Keep a call of WatchDrain open until the client is idle. With `refresh`, first ask for the members.

        A node that a backup drains refuses no call, so a refusal cannot tell the client to avoid it.
        """
        try:
            if refresh:
                await self._discover(self._all_nodes())
            self._drain_known.set()
            request = node_pb2.WatchDrainRequest(wait_ms=int(DRAIN_WAIT_S * 1000))
            failures = 0
            while time.monotonic() - self._used_s < IDLE_S:
                # The leader learns of a drain first.
                leader = self._routing.leader
                address = leader if leader and not failures else self._random.choice(self._routing.addresses)
                try:
                    members = await self._connections.call(
                        address, lambda node: node.node.WatchDrain, request, "watching for a drain", 2 * DRAIN_WAIT_S
                    )
                    self.take(members)
                except QuiesceError:
                    # The node is down or overloaded, or its version lacks the method.
                    await asyncio.sleep(min(FIRST_PROBE_S * 2**failures, LAST_PROBE_S))
                    failures = min(failures + 1, 10)
                else:
                    request.drained_node_id, failures = members.drained_node_id, 0
        finally:
            self._drain_known.clear()

    def keep_up(self) -> None:
        """Ask for the members in the background if they may have changed.

        Nodes are added and removed. Without this, a client that is rarely used could find that all nodes it knows are
        gone.
        """
        overdue = time.monotonic() - self._seen_s >= REFRESH_S
        if not (overdue or self._routing.doubtful) or (self._asking is not None and not self._asking.done()):
            return
        # This counts even if no node answers. Otherwise the next call would ask again at once.
        self._seen_s = time.monotonic()
        addresses = self._one_node() if overdue else self._all_nodes()
        self._asking = asyncio.create_task(self._discover(addresses))

    def watch(self) -> None:
        """Start to probe the nodes that do not serve. The probes end when all nodes serve."""
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(self._watch())

    async def close(self) -> None:
        """Cancel the background tasks."""
        self._closed = True
        tasks = [task for task in (self._asking, self._watching, self._following) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _discover(self, addresses: Iterable[str]) -> QuiesceError | None:
        """Ask all addresses at once, and use the first answer. Return the error if no node answers.

        So a node that hangs causes no delay.
        """
        asked = [asyncio.create_task(self._members(address)) for address in dict.fromkeys(addresses)]
        errors: list[QuiesceError] = []
        try:
            for answer in asyncio.as_completed(asked):
                try:
                    self.take(await answer)
                except QuiesceError as error:
                    errors.append(error)
                else:
                    return None
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        return self._no_answer(errors)

    def _no_answer(self, errors: Sequence[QuiesceError]) -> QuiesceError:
        for error in errors:
            if not ambiguous(error) and not isinstance(error, Unavailable):
                return error
        words = (error.fields.get("detail", "no answer in time").rpartition(": ")[2] for error in errors)
        details = "; ".join(dict.fromkeys(words))
        return Unavailable(addresses=", ".join(self._seeds), seconds=f"{PROBE_TIMEOUT_S:g}", detail=details)

    async def _members(self, address: str) -> node_pb2.MemberList:
        request = node_pb2.ListMembersRequest()
        return await self._connections.call(
            address, lambda node: node.node.ListMembers, request, "asking for the members", PROBE_TIMEOUT_S
        )

    def take(self, seen: node_pb2.MemberList) -> None:
        """Store the members that a node has reported.

        Raises:
            WrongCluster: the node belongs to another cluster.
        """
        if self.cluster_id is None:
            self.cluster_id = seen.cluster_id
            self._connections.metadata = ((CLUSTER_KEY, seen.cluster_id),)
        elif seen.cluster_id != self.cluster_id:
            raise WrongCluster(actual=seen.cluster_id, expected=self.cluster_id)
        members = tuple((member.node_id, member.address) for member in seen.members)
        self._seen_s = time.monotonic()
        self._routing.step(MembersSeen(members, seen.leader_id, frozenset(seen.removed_node_ids)), self._seen_s)
        self._routing.step(DrainSeen(seen.drained_node_id, seen.applied_index), self._seen_s)

    async def _watch(self) -> None:
        pause_s, before = FIRST_PROBE_S, frozenset[str]()
        while blocked := frozenset(self._routing.blocked(time.monotonic())):
            pause_s = min(pause_s * 1.5, LAST_PROBE_S) if blocked == before else FIRST_PROBE_S
            before = blocked
            await asyncio.sleep(pause_s * self._random.uniform(0.75, 1.25))
            await asyncio.gather(*map(self._probe, blocked))
            # A node that does not answer may have been removed.
            await self._discover(self._one_node() if self._routing.leader else self._all_nodes())

    def _one_node(self) -> list[str]:
        address = self._routing.choose(To.SERVING, time.monotonic())
        return [address] if address else []

    def _all_nodes(self) -> list[str]:
        return [*self._routing.addresses, *self._seeds]

    async def _probe(self, address: str) -> None:
        try:
            status = await self._connections.call(
                address,
                lambda node: node.node.GetStatus,
                node_pb2.GetStatusRequest(),
                "probing the node",
                PROBE_TIMEOUT_S,
            )
        except QuiesceError:
            self._routing.step(NodeFailed(address), time.monotonic())
            return
        if status.serving == node_pb2.SERVING_STATE_SERVING:
            self._routing.serves(address)
        else:
            self._routing.step(NodeNotServing(address), time.monotonic())
