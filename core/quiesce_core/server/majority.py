"""Reads that a majority of the voters must confirm, so that one damaged replica cannot mislead a coordinator.

A linearizable read proves that a replica has applied the log, but not that its store is intact. A replica may have
diverged a moment ago, and not know it yet. See docs/decisions/0191.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Generic

from blake3 import blake3

from quiesce import reasons
from quiesce.client.calls import CallDispatcher, RetryState, is_unanswered
from quiesce.client.connections import build_selector
from quiesce.client.watch import join_fragments
from quiesce.errors import DeadlineExceeded, QuiesceError, is_error
from quiesce.internal import methods_pb2 as internal_rpc
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency, ResponseT, RpcCall
from quiesce.v1.changes_pb2 import Change, WatchRequest, WatchResponse
from quiesce_core.base import event_log

# Only as many voters are asked as a majority needs. If they are silent for this long, one more is asked.
_HEDGE_DELAY_S = 0.25
_MEMBERS_TTL_S = 5.0
# Answers also differ if a write falls between them. So only repeated differences are an error.
MAX_COMPARISONS = 12


def compute_changes_digest(changes: Iterable[Change]) -> bytes:
    """Return the digest for `ChangeLog.ConfirmChanges`."""
    return compute_sequence_digest(change.SerializeToString(deterministic=True) for change in changes)


def compute_sequence_digest(values: Iterable[bytes]) -> bytes:
    """Return a digest of some values, their order and their boundaries."""
    digest = blake3()
    for value in values:
        digest.update(len(value).to_bytes(8) + value)
    return digest.digest()


@dataclass(frozen=True, slots=True)
class _VoterAnswer(Generic[ResponseT]):
    address: str
    response: ResponseT


class MajorityReader:
    """Asks the voters of one cluster. A drained voter answers like any other."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls
        # The addresses, in the order in which they are asked. Voters that have agreed lately come first.
        self._voters: list[str] = []
        self._voters_expire_s = -math.inf

    async def read(
        self, call: RpcCall[ResponseT], subject: str, get_key: Callable[[ResponseT], object] = lambda answer: answer
    ) -> list[ResponseT]:
        """Return the answers of a majority, which all have the same key. Errors name the `subject`.

        Raises:
            NoMajorityAgrees: a majority answers, but the answers differ.
            QuiesceError: no majority has answered within the timeout of the client.
        """
        attempts = self._calls.new_retry_state(call.method.operation, Idempotency.READ_ONLY)
        comparisons = 0
        while True:
            voters = await self._list_voters()
            timeout_s = attempts.start_attempt(time.monotonic())
            try:
                return await self._collect_agreement(
                    voters,
                    len(voters) // 2 + 1,
                    call,
                    subject,
                    get_key,
                    timeout_s,
                    tiebreak_s=_HEDGE_DELAY_S * 2**comparisons,
                )
            except QuiesceError as error:
                if is_error(error, reasons.no_majority_agrees) and comparisons < MAX_COMPARISONS:
                    comparisons += 1
                else:
                    await self._back_off_or_raise(attempts, error)

    async def stream_changes(self, request: WatchRequest) -> AsyncGenerator[WatchResponse, None]:
        """Yield the answers of `WatchAll` after `request.after`, each one after a majority has confirmed it.

        One voter sends the changes, and the others compare a digest. If they do not confirm an answer, the next voter
        sends it. If nodes fail after the first answer, the stream ends: they may restart from old disks, so an archiver
        must compare the histories again.

        Raises:
            NoMajorityAgrees: the answer of no voter is confirmed.
            QuiesceError: all voters refuse the request, or too few have answered within the timeout of the client.
        """
        attempts = self._calls.new_retry_state("the watch", Idempotency.READ_ONLY)
        while True:
            errors: list[QuiesceError] = []
            has_answered = False
            for source in await self._list_voters():
                has_source_answered = False
                try:
                    async with contextlib.aclosing(self._stream_from(source, request, attempts)) as responses:
                        async for response in responses:
                            has_answered = has_source_answered = True
                            yield response
                            attempts.started_s = time.monotonic()
                    return
                except QuiesceError as error:
                    self._prefer_voters([voter for voter in self._voters if voter != source])
                    if has_source_answered and _is_temporary(error):
                        return
                    if is_error(error, reasons.no_majority_agrees):
                        event_log.warning("the other replicas do not confirm the changes of a node", address=source)
                    errors.append(error)
            if has_answered:
                raise min(errors, key=_is_temporary)
            await self._back_off_or_raise(attempts, _choose_error(errors, len(errors)))

    async def _stream_from(
        self, source: str, request: WatchRequest, attempts: RetryState
    ) -> AsyncGenerator[WatchResponse, None]:
        """Yield the confirmed answers of one voter, and advance `request.after`."""
        messages = self._calls.connections.read_stream(
            source,
            build_selector(internal_rpc.ChangeLog.WatchAll.with_request(request)),
            request,
            attempts.operation,
            first_timeout_s=attempts.start_attempt(time.monotonic()),
            idle_timeout_s=attempts.timeout_s,
        )
        async with contextlib.aclosing(join_fragments(messages)) as responses:
            async for response in responses:
                await self._confirm_changes(source, request, response)
                request.after.CopyFrom(response.token)
                yield response

    async def _confirm_changes(self, source: str, request: WatchRequest, response: WatchResponse) -> None:
        voters = await self._list_voters()
        witnesses = [voter for voter in voters if voter != source]
        if not witnesses:
            return
        source_votes = len(voters) - len(witnesses)
        call = internal_rpc.ChangeLog.ConfirmChanges(
            after=request.after,
            until=response.token.position,
            time_ms=response.time_ms,
            digest=compute_changes_digest(response.changes),
            with_secrets=request.with_secrets,
        )
        await self._collect_agreement(
            witnesses,
            len(voters) // 2 + 1 - source_votes,
            call,
            f"the changes after log index {request.after.position.index}",
            lambda answer: answer.confirmed or None,
            self._calls.timeout_s,
            min_answers=0,
        )

    async def _collect_agreement(
        self,
        addresses: Sequence[str],
        required: int,
        call: RpcCall[ResponseT],
        subject: str,
        get_key: Callable[[ResponseT], object],
        timeout_s: float,
        *,
        min_answers: int = 1,
        tiebreak_s: float = math.inf,
    ) -> list[ResponseT]:
        """Ask each node at most once, until `required` answers have the same key. The key None agrees with nothing.

        A node that knows that its store is faulty abstains. If all other reachable nodes agree, each such node lowers
        the required number by one, down to `min_answers`.

        If enough nodes have answered, but differently, the remaining nodes get `tiebreak_s` to decide. The usual cause
        is a write between two answers, and asking again is then faster than waiting for a node that hangs.
        """

        async def ask(address: str) -> _VoterAnswer[ResponseT] | QuiesceError:
            try:
                return _VoterAnswer(address, await self._calls.connections.call(address, call, timeout_s))
            except QuiesceError as error:
                return error

        pending = {asyncio.create_task(ask(address)) for address in addresses[:required]}
        spare_addresses = list(addresses[required:])
        answers: list[_VoterAnswer[ResponseT]] = []
        errors: list[QuiesceError] = []
        deadline_s = math.inf
        try:
            while pending and time.monotonic() < deadline_s:
                done, pending = await asyncio.wait(pending, timeout=_HEDGE_DELAY_S, return_when=asyncio.FIRST_COMPLETED)
                for answer in (task.result() for task in done):
                    if isinstance(answer, QuiesceError):
                        errors.append(answer)
                        continue
                    answers.append(answer)
                    key = get_key(answer.response)
                    agreeing = [other for other in answers if get_key(other.response) == key]
                    if key is not None and len(agreeing) >= required:
                        self._prefer_voters([other.address for other in agreeing])
                        return [other.response for other in agreeing]
                if len(answers) >= required:
                    deadline_s = min(deadline_s, time.monotonic() + tiebreak_s)
                if spare_addresses and not (done and pending):
                    pending.add(asyncio.create_task(ask(spare_addresses.pop(0))))
        finally:
            for task in pending:
                task.cancel()
        # Such nodes still acknowledge writes. Backups must not stop just when the fewest stores have those writes.
        abstentions = _count_abstentions(errors)
        keys = [get_key(answer.response) for answer in answers]
        is_undisputed = all(key is not None and key == keys[0] for key in keys)
        if is_undisputed and len(answers) >= max(required - abstentions, min_answers):
            return [answer.response for answer in answers]
        # Some of these nodes may have been replaced.
        self._voters_expire_s = -math.inf
        if len(answers) >= required:
            raise reasons.no_majority_agrees(subject=subject)
        raise _choose_error(errors, len(addresses))

    async def _back_off_or_raise(self, attempts: RetryState, error: QuiesceError) -> None:
        if not _is_temporary(error):
            raise error
        self._voters_expire_s = -math.inf
        attempts.last_error = error
        attempts.timeout_count += isinstance(error, DeadlineExceeded)
        attempts.contacted["a majority of the nodes"] = None
        await attempts.back_off()

    async def _list_voters(self) -> list[str]:
        if time.monotonic() >= self._voters_expire_s:
            member_list = await self._calls.call_any_node(rpc.Node.ListMembers())
            # The order is random, so that a new archiver does not always return to a node that has ended the last one.
            members = self._calls.router.random.sample(list(member_list.members), len(member_list.members))
            # The leader has the most work, so it is asked last.
            members.sort(key=lambda member: member.node_id == member_list.leader_id)
            previous_order = self._voters
            self._voters = [member.address for member in members if not member.learner]
            self._prefer_voters(previous_order)
            self._voters_expire_s = time.monotonic() + _MEMBERS_TTL_S
        return self._voters

    def _prefer_voters(self, addresses: Sequence[str]) -> None:
        preferred = [address for address in addresses if address in self._voters]
        self._voters = preferred + [address for address in self._voters if address not in preferred]


def _count_abstentions(errors: Sequence[QuiesceError]) -> int:
    """Return how many nodes abstain. Return 0 if a node with a healthy store has refused, because it may disagree."""
    refusals = [
        error for error in errors if not (is_unanswered(error) or is_error(error, reasons.awaiting_replacement))
    ]
    all_abstain = all(is_error(error, reasons.node_repairing, reasons.node_abstains) for error in refusals)
    return len(refusals) if all_abstain else 0


def _is_temporary(error: QuiesceError) -> bool:
    return error.retryable or is_unanswered(error)


def _choose_error(errors: Sequence[QuiesceError], node_count: int) -> QuiesceError:
    """Return a refusal only if at least half of the nodes have refused. Otherwise the others may still agree later."""
    refusals = [error for error in errors if not _is_temporary(error)]
    if 2 * len(refusals) >= node_count:
        return refusals[-1]
    # A node that has answered, for example with NoLeader, explains more than one that is down.
    return min(errors, key=lambda error: (not _is_temporary(error), is_unanswered(error)))
