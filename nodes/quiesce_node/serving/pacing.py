"""Shares the applier fairly between users, by delaying the proposals of heavy users. See docs/decisions/0127.

A single thread applies the commands of all users. A user who keeps it busy runs up a *debt*, but only under
contention: when another user is also proposing, or the applier has fallen behind. The user pays off the debt by
waiting. Delayed proposals queue on a per-user lock, called the user's *turn*. Commands that control the cluster are
never paced.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily

from quiesce.durations import RETRY_LATER_MS
from quiesce.errors import DeadlineExceeded, ServerOverloaded, UserThrottled
from quiesce.limits import APPLY_DELAY_S, MEBIBYTE

# The fraction of the applier's time that all users in debt share. The remainder also lets followers catch up.
_SHARE = 0.5
# A debt of up to this many seconds causes no delay.
_BURST_S = 0.5
# Debt beyond this limit is forgiven.
_MAX_DEBT_S = 10.0
# The applier is considered behind if an outcome takes longer than this.
_BEHIND_S = 2.0
# Contention lasts this long after another user's proposal, or after a late outcome.
_CONTENTION_S = 10.0
# How long the leader keeps waiting for an outcome that it needs even after the caller has given up.
MAX_OUTCOME_WAIT_S = 600.0
# The maximum total size of one user's delayed proposals, which the Raft log's limits do not cover yet.
_MAX_WAITING_BYTES = 16 * MEBIBYTE


@dataclass(slots=True)
class _ApplyAccount:
    """One user's debt. Timestamps use the event loop's clock."""

    user: str
    # The user's total apply time as of the last charge, and the time of that charge.
    charged_s: float = 0.0
    charged_at_s: float = -math.inf
    # When the debt will be paid off.
    paid_at_s: float = -math.inf
    # The last time that one of this user's outcomes was late.
    behind_at_s: float = -math.inf
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting_bytes: int = 0
    # For the metrics.
    delayed_s: float = 0.0
    refusals: int = 0


class ProposalPacer:
    """Decides when a user's proposal may enter the log. All methods must run on the event loop.

    Args:
        apply_seconds: the total time spent applying each user's commands. The applier thread updates it.
    """

    def __init__(self, apply_seconds: Mapping[str, float]) -> None:
        self._apply_seconds = apply_seconds
        self._accounts: dict[str, _ApplyAccount] = {}
        # The user and time of the latest proposal.
        self._last_user = ""
        self._last_proposed_at_s = -math.inf
        # The time of the latest proposal by any user other than `_last_user`.
        self._other_user_proposed_at_s = -math.inf

    async def propose[Result](
        self, user: str, propose: Callable[[float], Awaitable[Result]], *, size: int, timeout_s: float, alone: bool
    ) -> Result:
        """Call `propose`, after a delay if `user` has used more than a fair share of the applier (is in debt).

        One thread applies the commands of all users, so a heavy user could starve the others. Each user's account is
        therefore charged for apply time, and waiting pays off the debt. A proposal takes one of three paths:

        * Normally, it is proposed immediately.
        * If it only has to queue behind the user's earlier proposals, it takes and releases the `account.turn` lock.
        * If it had to wait out a debt, or is `alone`, it holds that lock until it is applied and its cost is known.

        Args:
            user: the caller's name, or "" if the cluster has no users.
            propose: appends the command to the log and waits for its outcome. It receives a timeout in seconds.
            size: the command's size in the log, in bytes.
            timeout_s: covers both the delay and the wait for the outcome.
            alone: the command's cost is not bounded by a `work_limit`, so the user's next proposal must wait for it.

        Raises:
            UserThrottled: the delay would be too long. Nothing was proposed.
        """
        clock = asyncio.get_running_loop().time
        now_s = clock()
        # Track when a different user last proposed, to detect contention for the applier.
        if user != self._last_user:
            self._last_user = user
            self._other_user_proposed_at_s = self._last_proposed_at_s
        self._last_proposed_at_s = now_s

        account = self._accounts.get(user) or self._accounts.setdefault(user, _ApplyAccount(user))
        if now_s - account.charged_at_s > _CONTENTION_S and not account.turn.locked():
            # The user has not proposed here recently. `_apply_seconds` also counts commands that another leader
            # proposed and may have charged for, so treat the total so far as paid.
            account.charged_s = self._apply_seconds.get(user, 0.0)
            account.charged_at_s = now_s

        must_queue = alone or account.turn.locked() or self._compute_delay_s(account, now_s) > 0
        if not must_queue:
            return await self._propose_and_charge(account, propose, timeout_s)

        was_in_debt = await self._wait_for_turn(account, size, min(timeout_s / 2, APPLY_DELAY_S))
        remaining_s = now_s + timeout_s - clock()
        # The first proposal after a delay also runs alone. If it turns out to be cheap, the rest follow together.
        must_run_alone = alone or was_in_debt
        if not must_run_alone:
            account.turn.release()
            return await self._propose_and_charge(account, propose, remaining_s)

        # Hold the lock until the proposal completes, even if the caller times out or disconnects first.
        proposal = asyncio.ensure_future(self._propose_and_charge(account, propose, MAX_OUTCOME_WAIT_S))
        proposal.add_done_callback(lambda _: account.turn.release())
        await wait_for_proposal(proposal, remaining_s)
        return proposal.result()

    async def _wait_for_turn(self, account: _ApplyAccount, size: int, max_delay_s: float) -> bool:
        """Acquire the user's `turn` lock, then sleep while the user is in debt. Return whether it had to sleep.

        A user is in debt after using more than a fair share of the applier. `size` is the proposal's size in bytes.
        On success, the caller must release the lock.

        Raises:
            UserThrottled: the wait exceeded `max_delay_s`, or the user already has too many bytes queued.
        """
        clock = asyncio.get_running_loop().time
        started_s = clock()
        was_in_debt = False
        if account.waiting_bytes >= _MAX_WAITING_BYTES:
            raise _count_and_build_refusal(account)
        account.waiting_bytes += size
        try:
            async with asyncio.timeout(max_delay_s):
                await account.turn.acquire()
                try:
                    while delay_s := self._compute_delay_s(account, clock()):
                        was_in_debt = True
                        # This is a loop, because the debt may grow during the pause.
                        await asyncio.sleep(max(delay_s, 0.001))
                except BaseException:
                    account.turn.release()
                    raise
        except TimeoutError:
            raise _count_and_build_refusal(account) from None
        finally:
            account.waiting_bytes -= size
            account.delayed_s += clock() - started_s
        return was_in_debt

    async def _propose_and_charge[Result](
        self, account: _ApplyAccount, propose: Callable[[float], Awaitable[Result]], timeout_s: float
    ) -> Result:
        """Call `propose`, and charge the user for the proposal's apply time."""
        clock = asyncio.get_running_loop().time
        started_s = clock()
        try:
            return await propose(timeout_s)
        finally:
            now_s = clock()
            if now_s - started_s > _BEHIND_S:
                account.behind_at_s = now_s
            self._charge(account, now_s)

    def _compute_delay_s(self, account: _ApplyAccount, now_s: float) -> float:
        """Return how long the user's next proposal must wait."""
        # This also charges for proposals that were applied after their callers gave up.
        self._charge(account, now_s)
        return max(0.0, account.paid_at_s - _BURST_S - now_s)

    def _charge(self, account: _ApplyAccount, now_s: float) -> None:
        """Add the user's apply time since the last charge to the debt, but only under contention."""
        total_s = self._apply_seconds.get(account.user, 0.0)
        work_s = total_s - account.charged_s
        account.charged_s = total_s
        account.charged_at_s = now_s
        other_at_s = self._other_user_proposed_at_s if account.user == self._last_user else self._last_proposed_at_s
        if not work_s or now_s - max(other_at_s, account.behind_at_s) > _CONTENTION_S:
            return

        # The time that passed while the work was running already counts toward the debt.
        paid_at_s = max(account.paid_at_s, now_s - work_s) + work_s / _SHARE
        if paid_at_s > now_s + _BURST_S:
            # All users in debt split one share, so each additional debtor lengthens the wait.
            other_debtors = sum(other.paid_at_s > now_s for other in self._accounts.values() if other is not account)
            paid_at_s += other_debtors * work_s / _SHARE
        account.paid_at_s = min(paid_at_s, now_s + _MAX_DEBT_S)

    def build_metrics(self) -> list[Metric]:
        """Return the per-user counters for apply time, delays and rejected proposals."""
        work = CounterMetricFamily("quiesce_apply_seconds", "Time spent applying a user's commands.", labels=["user"])
        delays = CounterMetricFamily(
            "quiesce_apply_delay_seconds",
            "Total time for which the leader delayed a user's proposals.",
            labels=["user"],
        )
        refusals = CounterMetricFamily(
            "quiesce_apply_refusals",
            "Number of a user's proposals that the leader rejected because the delay was too long.",
            labels=["user"],
        )
        # Iterate over an atomic copy, because the applier thread updates the mapping.
        for user, seconds in dict(self._apply_seconds).items():
            account = self._accounts.get(user) or _ApplyAccount(user)
            work.add_metric([user], seconds)
            delays.add_metric([user], account.delayed_s)
            refusals.add_metric([user], account.refusals)
        return [work, delays, refusals]


def _count_and_build_refusal(account: _ApplyAccount) -> ServerOverloaded:
    account.refusals += 1
    return UserThrottled(retry_ms=RETRY_LATER_MS)


async def wait_for_proposal[Result](proposal: asyncio.Future[Result], timeout_s: float) -> None:
    """Wait until a proposal completes. It keeps running even if this call times out or is cancelled.

    Raises:
        DeadlineExceeded: the proposal did not complete within `timeout_s` seconds.
    """
    # Every client retry waits on the same proposal, so avoid accumulating callbacks.
    proposal.remove_done_callback(_retrieve_error)
    proposal.add_done_callback(_retrieve_error)
    await asyncio.wait({proposal}, timeout=timeout_s)
    if not proposal.done():
        raise DeadlineExceeded(operation="The proposal", seconds=f"{timeout_s:.3g}")


def _retrieve_error[Result](proposal: asyncio.Future[Result]) -> None:
    """Keep asyncio from logging the exception of an abandoned proposal as never retrieved."""
    if not proposal.cancelled():
        proposal.exception()
