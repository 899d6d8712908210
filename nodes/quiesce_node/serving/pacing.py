"""Counts the time of the apply against its user, and delays that user's next proposals. See docs/decisions/0127.

One thread applies the commands of all users. A user who keeps it busy gets into debt, but only while that harms others:
another user proposes too, or the apply is behind. The debt is paid by waiting. Commands that control the cluster never
come here.

While a state transfer limits the writes of the cluster, the bytes of a proposal are a debt, too. All users with such a
debt get equal parts of the limit. With one queue for all, a flood from one user would get the writes of the others
refused.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import TypeVar

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily

from quiesce import reasons
from quiesce.errors import DeadlineExceeded, ServerOverloaded
from quiesce.limits import APPLY_DELAY_S, MEBIBYTE

Result = TypeVar("Result")

# The part of the apply's time that all users in debt get together. The rest also lets followers catch up.
_SHARE = 0.5
# A debt of this many seconds causes no delay. A debt above the maximum is forgiven.
_BURST_S = 0.5
_MAX_DEBT_S = 10.0
# The apply is behind if an outcome takes longer.
_BEHIND_S = 2.0
# A proposal of another user, or a late outcome, makes the work count for this long.
_CONTENTION_S = 10.0
# How long the leader waits for an outcome that it needs even if the caller has left.
MAX_OUTCOME_WAIT_S = 600.0
# The proposals of one user that wait. The limits of the log do not cover them yet.
_MAX_WAITING_BYTES = 16 * MEBIBYTE
# A delay may become shorter, because the write limit ends, or another user has paid. So it is computed again.
_MAX_SLEEP_S = 0.25
_RETRY_MS = 500


@dataclass(slots=True)
class _ApplyAccount:
    """What one user owes. Times are those of the event loop."""

    user: str
    # The user's seconds of the apply that are accounted for, and when that was done.
    charged_s: float = 0.0
    charged_at_s: float = -math.inf
    # When the debt will be paid.
    paid_at_s: float = -math.inf
    # When an outcome of this user was late.
    behind_at_s: float = -math.inf
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting_bytes: int = 0
    # For the metrics.
    delayed_s: float = 0.0
    refusals: int = 0


class ProposalPacer:
    """Decides when the proposal of a user goes into the log. All methods must run on the event loop.

    Args:
        apply_seconds: the time that the apply has needed for each user so far. The applier's thread updates it.
        get_write_limit: returns the bytes per second for the proposals of all users together. Infinity: no limit.
    """

    def __init__(self, apply_seconds: Mapping[str, float], get_write_limit: Callable[[], float]) -> None:
        self._apply_seconds = apply_seconds
        self._get_write_limit = get_write_limit
        # By user: the proposed bytes that were not yet within the write limit, at the time `_bytes_paid_at_s`.
        self._unpaid_bytes: dict[str, float] = {}
        self._bytes_paid_at_s = -math.inf
        self._accounts: dict[str, _ApplyAccount] = {}
        # The user and the time of the latest proposal, and the time of the latest one of any other user.
        self._last_user = ""
        self._last_at_s = -math.inf
        self._other_at_s = -math.inf

    async def propose(
        self, user: str, propose: Callable[[float], Awaitable[Result]], *, size: int, timeout_s: float, alone: bool
    ) -> Result:
        """Call `propose` with its timeout in seconds, as soon as it is the user's turn.

        Args:
            user: who asks. Empty: the cluster has no users.
            propose: puts the command into the log, and waits for its outcome.
            size: the bytes of the command in the log.
            timeout_s: the time for the delay and the outcome together.
            alone: the command has no `work_limit`. So the user's next proposal waits for its outcome.

        Raises:
            UserThrottled: the delay would be too long. Nothing was proposed.
        """
        clock = asyncio.get_running_loop().time
        now_s = clock()
        if user != self._last_user:
            self._last_user, self._other_at_s = user, self._last_at_s
        self._last_at_s = now_s
        account = self._accounts.get(user) or self._accounts.setdefault(user, _ApplyAccount(user))
        if now_s - account.charged_at_s > _CONTENTION_S and not account.turn.locked():
            # Older work is forgiven. Another leader may have accounted for it.
            account.charged_s = self._apply_seconds.get(user, 0.0)
            account.charged_at_s = now_s
        if not (alone or account.turn.locked() or self._compute_delay_s(account, now_s)):
            return await self._propose_and_charge(account, propose, size, timeout_s)
        was_in_debt = await self._wait_for_turn(account, size, min(timeout_s / 2, APPLY_DELAY_S))
        remaining_s = now_s + timeout_s - clock()
        # The first proposal after a debt goes alone, too. If it is cheap, all others follow together.
        if not (alone or was_in_debt):
            account.turn.release()
            return await self._propose_and_charge(account, propose, size, remaining_s)
        # The turn ends with the work, not with the call: the caller may leave at once.
        work = asyncio.ensure_future(self._propose_and_charge(account, propose, size, MAX_OUTCOME_WAIT_S))
        work.add_done_callback(lambda _: account.turn.release())
        await wait_for_proposal(work, remaining_s)
        return work.result()

    async def _wait_for_turn(self, account: _ApplyAccount, size: int, max_delay_s: float) -> bool:
        """Acquire the turn of an account, and wait until its debt is small. Return whether it was large."""
        clock = asyncio.get_running_loop().time
        started_s = clock()
        was_in_debt = False
        if account.waiting_bytes >= _MAX_WAITING_BYTES:
            raise _count_refusal(account)
        account.waiting_bytes += size
        try:
            async with asyncio.timeout(max_delay_s):
                await account.turn.acquire()
                try:
                    while delay_s := self._compute_delay_s(account, clock()):
                        was_in_debt = True
                        await asyncio.sleep(min(max(delay_s, 0.001), _MAX_SLEEP_S))
                except BaseException:
                    account.turn.release()
                    raise
        except TimeoutError:
            raise _count_refusal(account) from None
        finally:
            account.waiting_bytes -= size
            account.delayed_s += clock() - started_s
        return was_in_debt

    async def _propose_and_charge(
        self, account: _ApplyAccount, propose: Callable[[float], Awaitable[Result]], size: int, timeout_s: float
    ) -> Result:
        clock = asyncio.get_running_loop().time
        started_s = clock()
        # A proposal waits for the earlier bytes of its user, not for its own. So none is too large.
        if self._pay_bytes(started_s) < math.inf:
            self._unpaid_bytes[account.user] = self._unpaid_bytes.get(account.user, 0) + size
        try:
            return await propose(timeout_s)
        finally:
            if (now_s := clock()) - started_s > _BEHIND_S:
                account.behind_at_s = now_s
            self._charge(account, now_s)

    def _compute_delay_s(self, account: _ApplyAccount, now_s: float) -> float:
        # The work of callers who have left is charged here.
        self._charge(account, now_s)
        write_debt_s = 0.0
        if account.user in self._unpaid_bytes:
            limit = self._pay_bytes(now_s)
            write_debt_s = self._unpaid_bytes.get(account.user, 0) * len(self._unpaid_bytes) / limit
        return max(0.0, account.paid_at_s - _BURST_S - now_s, write_debt_s - _BURST_S)

    def _pay_bytes(self, now_s: float) -> float:
        """Share the bytes that the write limit has allowed since the last call between the users. Return the limit."""
        limit = self._get_write_limit()
        if limit == math.inf:
            self._unpaid_bytes.clear()
            return limit
        allowed_bytes = (now_s - self._bytes_paid_at_s) * limit
        self._bytes_paid_at_s = now_s
        # The smallest debt is first. What its user does not need goes to the others (max-min fairness).
        debts = sorted(self._unpaid_bytes.items(), key=itemgetter(1))
        self._unpaid_bytes = {}
        for number, (user, debt_bytes) in enumerate(debts):
            paid_bytes = min(debt_bytes, allowed_bytes / (len(debts) - number))
            allowed_bytes -= paid_bytes
            if paid_bytes < debt_bytes:
                self._unpaid_bytes[user] = debt_bytes - paid_bytes
        return limit

    def _charge(self, account: _ApplyAccount, now_s: float) -> None:
        """Add the user's latest work to the debt, if it has harmed others."""
        total_s = self._apply_seconds.get(account.user, 0.0)
        work_s = total_s - account.charged_s
        account.charged_s = total_s
        account.charged_at_s = now_s
        other_at_s = self._other_at_s if account.user == self._last_user else self._last_at_s
        if not work_s or now_s - max(other_at_s, account.behind_at_s) > _CONTENTION_S:
            return
        # The time of the work itself pays a part of the debt.
        paid_at_s = max(account.paid_at_s, now_s - work_s) + work_s / _SHARE
        if paid_at_s > now_s + _BURST_S:
            other_debtors = sum(other.paid_at_s > now_s for other in self._accounts.values() if other is not account)
            paid_at_s += other_debtors * work_s / _SHARE
        account.paid_at_s = min(paid_at_s, now_s + _MAX_DEBT_S)

    def build_metrics(self) -> list[Metric]:
        """Return the work and the delays of each user."""
        work, delays, refusals = (
            CounterMetricFamily(f"quiesce_apply_{name}", help_text, labels=["user"])
            for name, help_text in (
                ("seconds", "Time in which the node applied the commands of a user."),
                ("delay_seconds", "Time for which the leader delayed the proposals of a user, added up."),
                ("refusals", "Proposals of a user that the leader refused, because their delay was too long."),
            )
        )
        # The copy is atomic.
        for user, seconds in dict(self._apply_seconds).items():
            account = self._accounts.get(user) or _ApplyAccount(user)
            work.add_metric([user], seconds)
            delays.add_metric([user], account.delayed_s)
            refusals.add_metric([user], account.refusals)
        return [work, delays, refusals]


def _count_refusal(account: _ApplyAccount) -> ServerOverloaded:
    account.refusals += 1
    return reasons.user_throttled(retry_ms=_RETRY_MS)


async def wait_for_proposal(proposal: asyncio.Future[Result], timeout_s: float) -> None:
    """Wait until a proposal has ended. It continues after a timeout, and if the caller is cancelled.

    Raises:
        DeadlineExceeded: it has not ended within `timeout_s` seconds.
    """
    # Each retry of a client waits again, and must not add another callback.
    proposal.remove_done_callback(_retrieve_error)
    proposal.add_done_callback(_retrieve_error)
    await asyncio.wait({proposal}, timeout=timeout_s)
    if not proposal.done():
        raise DeadlineExceeded(operation="The proposal", seconds=f"{timeout_s:.3g}")


def _retrieve_error(proposal: asyncio.Future[Result]) -> None:
    """Keep asyncio from logging the error of a proposal whose caller has left."""
    if not proposal.cancelled():
        proposal.exception()
