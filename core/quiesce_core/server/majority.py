"""Reads that a majority of the voters must confirm, so that one damaged replica cannot mislead a coordinator.

A linearizable read proves that a replica has applied the log, but not that its store is intact. A replica may have
diverged without having detected it yet. See docs/decisions/0191.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from dataclasses import dataclass

from blake3 import blake3

from quiesce.client.calls import CallDispatcher
from quiesce.client.connections import build_selector
from quiesce.client.retries import RetryState, is_unanswered
from quiesce.client.watch import join_fragments
from quiesce.errors import (
    AwaitingReplacement,
    DeadlineExceeded,
    NodeAbstains,
    NodeRepairing,
    NoMajorityAgrees,
    QuiesceError,
)
from quiesce.internal import methods_pb2 as internal_rpc
from quiesce.internal.v1.change_log_pb2 import (
    ConfirmChangesResponse,
    GetChangeLogResponse,
    GetReplicationResponse,
    SystemState,
)
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency, RpcCall
from quiesce.tasks import ask_all
from quiesce.v1.changes_pb2 import Change, WatchRequest, WatchResponse
from quiesce_core.base import event_log
from quiesce_core.snapshot.witnesses import can_overrule, count_witnesses, list_tied_stores

# At first, only enough voters for a majority are queried. After this long without a response, another one is added.
_HEDGE_DELAY_S = 0.25
_MEMBERS_TTL_S = 5.0
# A concurrent write can also make responses differ, so a mismatch is an error only after this many retries.
MAX_COMPARISONS = 12
# If a majority consists of a store and its copy, the other voters get this long to contradict it.
_OBJECTION_TIMEOUT_S = 4 * _HEDGE_DELAY_S
# The responses that include the provenance of the responding node's store.
type _ProvenanceResponse = ConfirmChangesResponse | GetChangeLogResponse | GetReplicationResponse | SystemState


def compute_changes_digest(changes: Iterable[Change]) -> bytes:
    """Return the digest for `ChangeLog.ConfirmChanges`."""
    digest = blake3()
    for change in changes:
        value = change.SerializeToString(deterministic=True)
        digest.update(len(value).to_bytes(8) + value)
    return digest.digest()


@dataclass(frozen=True, slots=True)
class _VoterAnswer[ResponseT: _ProvenanceResponse]:
    address: str
    response: ResponseT


class MajorityReader:
    """Queries a cluster's voters, including drained ones, and compares their responses."""

    def __init__(self, calls: CallDispatcher) -> None:
        self._calls = calls
        # Voter addresses in query order. Voters that recently agreed with the majority come first.
        self._voters: list[str] = []
        self._voters_expire_s = -math.inf
        # For each voter that did not respond in time when it could have objected: when to wait for it again.
        self._silent_until_s: dict[str, float] = {}
        # The address of the voter that sends the changes, for each open stream.
        self._stream_sources: list[str] = []

    async def read[ResponseT: _ProvenanceResponse](
        self, call: RpcCall[ResponseT], subject: str, get_key: Callable[[ResponseT], object]
    ) -> list[ResponseT]:
        """Send a read to the voters, and return the matching responses of a majority.

        Responses match if `get_key` returns equal values. Temporary errors are retried, and so are mismatches, since a
        concurrent write can cause them. Each mismatch doubles the time that slow voters get to break the tie.
        `subject` describes the data in error messages.

        Raises:
            NoMajorityAgrees: a majority responded, but the responses kept differing.
            QuiesceError: no majority responded within the client's timeout.
        """
        attempts = self._calls.new_retry_state(call.method.operation, Idempotency.READ_ONLY)
        comparisons = 0
        while True:
            voters = await self._list_voters()
            timeout_s = attempts.check_remaining_s(time.monotonic())
            try:
                answers = await self._collect_agreement(
                    voters,
                    required=len(voters) // 2 + 1,
                    call=call,
                    subject=subject,
                    get_key=get_key,
                    timeout_s=timeout_s,
                    abandoned_count=attempts.abandoned_count,
                    tiebreak_s=_HEDGE_DELAY_S * 2**comparisons,
                )
                key = get_key(answers[0].response)
                await self._check_independence(voters, answers, call, subject, lambda answer: get_key(answer) == key)  # noqa: B023
                return [answer.response for answer in answers]
            except QuiesceError as error:
                if isinstance(error, NoMajorityAgrees) and comparisons < MAX_COMPARISONS:
                    comparisons += 1
                else:
                    await self._back_off_or_raise(attempts, error)

    async def stream_changes(self, request: WatchRequest) -> AsyncGenerator[WatchResponse]:
        """Stream the changes after `request.after`, yielding each response only once a majority has confirmed it.

        One voter, the source, sends the changes, and the others compare a digest. If they disagree, the next voter
        becomes the source. It resumes at `request.after`, which is advanced in place with each response.

        If a node fails in mid-stream, the stream ends instead of reconnecting. The nodes may come back with older
        data, so the caller (the archiver) must first check that their log still matches what it has archived.

        Raises:
            NoMajorityAgrees: no voter's changes were confirmed.
            QuiesceError: all voters rejected the request, or too few responded within the client's timeout.
        """
        attempts = self._calls.new_retry_state("the watch", Idempotency.READ_ONLY)
        while True:
            errors: list[QuiesceError] = []
            any_source_yielded = False
            for source in await self._list_voters():
                this_source_yielded = False
                try:
                    async with contextlib.aclosing(self._stream_from(source, request, attempts)) as responses:
                        async for response in responses:
                            any_source_yielded = True
                            this_source_yielded = True
                            yield response
                            # Progress restarts the retry timeout.
                            attempts.started_s = time.monotonic()
                    return
                except QuiesceError as error:
                    # Try this source last from now on.
                    self._prefer_voters([voter for voter in self._voters if voter != source])
                    if this_source_yielded and _is_temporary(error):
                        return
                    if isinstance(error, NoMajorityAgrees):
                        event_log.warning("the other replicas do not confirm the changes of a node", address=source)
                    errors.append(error)

            # Every voter failed as the source. Retry only if the stream has not started yet.
            if any_source_yielded:
                # Prefer to report a permanent error.
                raise min(errors, key=_is_temporary)
            await self._back_off_or_raise(attempts, _choose_error(errors, len(errors)))

    async def flush_streams(self) -> None:
        """Ask the source of each open stream to send all committed changes now. A new stream does that by itself."""
        for source in set(self._stream_sources):
            await self._calls.connections.call(source, internal_rpc.ChangeLog.FlushWatches(), self._calls.timeout_s)

    async def _stream_from(
        self, source: str, request: WatchRequest, attempts: RetryState
    ) -> AsyncGenerator[WatchResponse]:
        """Yield one voter's responses as they are confirmed, advancing `request.after` past each one."""
        attempts.check_remaining_s(time.monotonic())
        select_method = build_selector(internal_rpc.ChangeLog.WatchAll.with_request(request))
        messages = self._calls.watchdog.stream(source, attempts, select_method, request)
        self._stream_sources.append(source)
        try:
            async with contextlib.aclosing(join_fragments(messages)) as responses:
                async for response in responses:
                    await self._confirm_changes(source, request, response)
                    request.after.CopyFrom(response.token)
                    yield response
        finally:
            self._stream_sources.remove(source)

    async def _confirm_changes(self, source: str, request: WatchRequest, response: WatchResponse) -> None:
        """Raise an error unless enough other voters confirm the changes from `source` to form a majority with it.

        Each of these witnesses compares a digest of the response with the same range of its own change log.
        """
        voters = await self._list_voters()
        witnesses = [voter for voter in voters if voter != source]
        if not witnesses:
            return  # the source is the only voter
        source_votes = 1 if source in voters else 0
        call = internal_rpc.ChangeLog.ConfirmChanges(
            after=request.after,
            until=response.token.position,
            time_ms=response.time_ms,
            digest=compute_changes_digest(response.changes),
            with_secrets=request.with_secrets,
        )
        subject = f"the changes after log index {request.after.position.index}"
        answers = await self._collect_agreement(
            witnesses,
            required=len(voters) // 2 + 1 - source_votes,
            call=call,
            subject=subject,
            # None never matches, so witnesses that disagree cannot form a majority.
            get_key=lambda answer: True if answer.confirmed else None,
            timeout_s=self._calls.timeout_s,
            # If all witnesses abstain because their stores are damaged, the source alone is enough.
            min_answers=0,
        )
        if any(answer.response.provenance.origins or answer.response.provenance.ties for answer in answers):
            # A witness may be a copy of the source, or the other way round. The stream does not tell, so ask.
            own_answer = _VoterAnswer(source, await self._calls.connections.call(source, call, self._calls.timeout_s))
            await self._check_independence(
                voters, [own_answer, *answers], call, subject, lambda answer: answer.confirmed
            )

    async def _check_independence[ResponseT: _ProvenanceResponse](
        self,
        voters: Sequence[str],
        majority: Sequence[_VoterAnswer[ResponseT]],
        call: RpcCall[ResponseT],
        subject: str,
        agrees: Callable[[ResponseT], bool],
    ) -> None:
        """Raise NoMajorityAgrees if a majority depends on copies of one store, and another voter contradicts it.

        A voter that does not respond contradicts nobody, unless a tie with it is already known. Otherwise, archiving
        would stop whenever a state transfer has restored the quorum.
        """
        supporters = [answer.response.provenance for answer in majority]
        if count_witnesses(supporters, against="") == len(supporters):
            return
        other_voters = set(voters) - {answer.address for answer in majority}
        responses = await self._ask_for_objections(other_voters, call)
        opponents = [response.provenance for response in responses if not agrees(response)]
        opponents += list_tied_stores(supporters)
        supporters += [response.provenance for response in responses if agrees(response)]
        if not can_overrule(supporters, opponents, len(voters)):
            raise NoMajorityAgrees(subject=subject)

    async def _ask_for_objections[ResponseT: _ProvenanceResponse](
        self, addresses: Iterable[str], call: RpcCall[ResponseT]
    ) -> list[ResponseT]:
        """Return the responses of the nodes that respond soon. A node that hangs delays only an occasional call."""
        now_s = time.monotonic()
        self._silent_until_s = {address: end_s for address, end_s in self._silent_until_s.items() if end_s > now_s}
        answers = await ask_all(
            (address for address in addresses if address not in self._silent_until_s),
            lambda address: self._calls.connections.call(address, call, _OBJECTION_TIMEOUT_S),
        )
        for address, answer in answers.items():
            if isinstance(answer, DeadlineExceeded):
                self._silent_until_s[address] = time.monotonic() + _MEMBERS_TTL_S
        return [answer for answer in answers.values() if not isinstance(answer, QuiesceError)]

    async def _collect_agreement[ResponseT: _ProvenanceResponse](
        self,
        addresses: Sequence[str],
        *,
        required: int,
        call: RpcCall[ResponseT],
        subject: str,
        get_key: Callable[[ResponseT], object],
        timeout_s: float,
        min_answers: int = 1,
        tiebreak_s: float = math.inf,
        abandoned_count: int = 0,
    ) -> list[_VoterAnswer[ResponseT]]:
        """Query each node at most once, until `required` responses match, and return the matching responses.

        Responses match if `get_key` returns the same value, other than None. Only `required` nodes are queried at
        first. Another is added whenever the pending nodes are slow, or all have responded without an agreement.

        Once enough nodes have responded but disagree, the rest get `tiebreak_s` to break the tie. The usual cause is
        a concurrent write, so a retry by the caller is faster than waiting for a hung node.

        A node that fails a probe counts as unreachable. `abandoned_count` is the number of earlier rounds that failed
        for that reason, and makes the probes more patient.

        A node that knows its store is damaged abstains. If all other reachable nodes agree, each abstention lowers
        `required` by one, but not below `min_answers`.

        Raises:
            NoMajorityAgrees: enough nodes responded, but they disagree about `subject`.
            QuiesceError: too few nodes responded.
        """

        async def ask(address: str) -> _VoterAnswer[ResponseT] | QuiesceError:
            attempts = self._calls.new_retry_state(call.method.operation, Idempotency.READ_ONLY, timeout_s)
            attempts.abandoned_count = abandoned_count
            try:
                response = await self._calls.watchdog.call(address, attempts, build_selector(call), call.request)
                return _VoterAnswer(address, response)
            except QuiesceError as error:
                return error

        pending = {asyncio.create_task(ask(address)) for address in addresses[:required]}
        spare_addresses = list(addresses[required:])
        answers: list[_VoterAnswer[ResponseT]] = []
        errors: list[QuiesceError] = []
        tiebreak_deadline_s = math.inf
        try:
            while pending and time.monotonic() < tiebreak_deadline_s:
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
                        return agreeing

                if len(answers) >= required:
                    tiebreak_deadline_s = min(tiebreak_deadline_s, time.monotonic() + tiebreak_s)
                are_nodes_slow = not done
                needs_another_node = are_nodes_slow or not pending
                if spare_addresses and needs_another_node:
                    pending.add(asyncio.create_task(ask(spare_addresses.pop(0))))
        finally:
            for task in pending:
                task.cancel()

        # Settle for fewer responses if nodes abstained. A node with a damaged store still counts towards the write
        # quorum, so writes continue with fewer intact copies. That is the worst time for backups to stop.
        abstentions = _count_abstentions(errors)
        keys = [get_key(answer.response) for answer in answers]
        is_undisputed = all(key is not None and key == keys[0] for key in keys)
        if is_undisputed and len(answers) >= max(required - abstentions, min_answers):
            return answers

        # Refresh the voter list before the next attempt, because some of these nodes may have been replaced.
        self._voters_expire_s = -math.inf
        if len(answers) >= required:
            raise NoMajorityAgrees(subject=subject)
        raise _choose_error(errors, len(addresses))

    async def _back_off_or_raise(self, attempts: RetryState, error: QuiesceError) -> None:
        if not _is_temporary(error):
            raise error
        self._voters_expire_s = -math.inf
        attempts.last_error = error
        if is_unanswered(error):
            attempts.abandoned_count += 1
        attempts.contacted["a majority of the nodes"] = None
        await attempts.back_off()

    async def _list_voters(self) -> list[str]:
        if time.monotonic() >= self._voters_expire_s:
            # After a failure, the list that the client has been watching may be outdated too.
            follows_failure = self._voters_expire_s == -math.inf
            member_list = None if follows_failure else self._calls.discovery.get_recent_members()
            member_list = member_list or await self._calls.call_any_node(rpc.Node.ListMembers())
            # Shuffle, so that a restarted archiver does not keep choosing the node that made its predecessor fail.
            members = self._calls.router.random.sample(list(member_list.members), len(member_list.members))
            # Query the leader last, because it is the busiest node.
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
    """Count the abstaining nodes, or return 0 if a node with a healthy store refused, because it might disagree."""
    refusals = [error for error in errors if not (is_unanswered(error) or isinstance(error, AwaitingReplacement))]
    all_abstain = all(isinstance(error, NodeRepairing | NodeAbstains) for error in refusals)
    return len(refusals) if all_abstain else 0


def _is_temporary(error: QuiesceError) -> bool:
    return error.retryable or is_unanswered(error)


def _choose_error(errors: Sequence[QuiesceError], node_count: int) -> QuiesceError:
    """Choose the error to report. It is permanent only if at least half of the nodes returned a permanent error."""
    refusals = [error for error in errors if not _is_temporary(error)]
    if 2 * len(refusals) >= node_count:
        return refusals[-1]
    # Prefer a temporary error from a node that responded, such as NoLeader, which explains more than no response.
    return min(errors, key=lambda error: (not _is_temporary(error), is_unanswered(error)))
