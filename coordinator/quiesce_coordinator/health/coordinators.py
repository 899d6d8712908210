"""Failure detection between the coordinators of a cluster.

Each coordinator periodically renews its own document in the system database. It considers a peer down if the peer's
document stays unchanged for several of its own renewals. Counting renewals instead of seconds means that no peer
appears down just because the cluster cannot accept writes. Coordinators need no connection to each other for this.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from quiesce import __version__
from quiesce.durations import PROBE_TIMEOUT_S
from quiesce.errors import QuiesceError
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.conditions_pb2 import CoordinatorStatus
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import CachedDocumentStore
from quiesce_coordinator.health.state import ClockOffset, await_result_or_error
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.waiting import run_periodically
from quiesce_core.repository.storage.sas_token import read_sas_expiry_ms
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.expiry import CertificateExpiry
from quiesce_core.server.system_cache import share_validation
from quiesce_core.server.tls import read_certificate_expiry

RENEW_INTERVAL_S = 5.0
_MAX_MISSED_RENEWALS = 4
# If a peer's document is this old when first seen, the peer is down. Clocks differ by at most 5 minutes.
_OLD_DOCUMENT_MS = 10 * 60_000
# A coordinator that was removed on purpose is forgotten after this time.
_FORGET_AFTER_MS = 7 * DAY_MS
_NO_SKEW = ClockOffset(0, 0)


class CoordinatorRecord(msgspec.Struct, frozen=True):
    """A coordinator's document in the system database. Times are Unix milliseconds on that coordinator's clock."""

    holder: str
    address: str
    version: str
    leads: bool
    # The first three fields of CertificateExpiry. The stored form has the others as separate fields, below.
    certificate: tuple[str, int, int]
    registered_ms: int
    renewed_ms: int
    # Relative to the node clocks.
    clock_skew: ClockOffset = _NO_SKEW
    lacks_alarm: bool = False
    # Set on a clean shutdown, so that peers can remove the document without waiting for missed renewals.
    stopped: bool = False
    sas_token_expires_ms: int = 0
    certificate_lifetime_ms: int = 0
    authority_lifetime_ms: int = 0
    has_external_authority: bool = False
    min_lock_days: dict[str, int] = {}

    @property
    def certificate_expiry(self) -> CertificateExpiry:
        """All that the document says about the coordinator's certificate."""
        return CertificateExpiry(
            *self.certificate, self.certificate_lifetime_ms, self.authority_lifetime_ms, self.has_external_authority
        )


COORDINATOR_RECORDS = JsonDocumentClass("Coordinator", TolerantCodec(CoordinatorRecord), lambda record: record.holder)


class _ObservedCoordinator(NamedTuple):
    """A coordinator's document, and the number of our own renewals during which it has not changed."""

    record: CoordinatorRecord
    missed_renewals: int

    @property
    def is_renewing(self) -> bool:
        return self.missed_renewals < _MAX_MISSED_RENEWALS


class CoordinatorRegistry:
    """Renews this coordinator's document and watches its peers. See Leadership for `holder` and `address`."""

    def __init__(
        self,
        client: DaemonClient,
        *,
        holder: str,
        address: str,
        is_leader: Callable[[], bool],
        lacks_alarm: bool,
        min_lock_days: Mapping[str, int],
    ) -> None:
        self._store = CachedDocumentStore(client, COORDINATOR_RECORDS)
        self._holder = holder
        self._address = address
        self._is_leader = is_leader
        self._lacks_alarm = lacks_alarm
        self._min_lock_days = dict(min_lock_days)
        # Updated by HealthMonitor.
        self.clock_skew = _NO_SKEW
        # The other coordinators, by holder name.
        self._peers: dict[str, _ObservedCoordinator] = {}

    async def run(self) -> None:
        """Renew the document until cancelled. Errors are ignored, because other conditions report their cause."""

        async def renew_once() -> None:
            with share_validation(RENEW_INTERVAL_S):
                await await_result_or_error(self.renew(), "the cluster", CLIENT_TIMEOUT_S)

        await run_periodically(renew_once, RENEW_INTERVAL_S)

    async def renew(self) -> None:
        """Write this coordinator's document, read the peers' documents, and delete the obsolete ones.

        Raises:
            QuiesceError: a read or write in the cluster failed.
        """
        entries = {entry.value.holder: entry for entry in await self._store.load_all()}
        if (own_entry := entries.pop(self._holder, None)) is None:
            await self._store.ensure_class()
            own_entry = await self._store.create(self._build_record(clock_ms()))
        else:
            await self._store.compare_and_set(own_entry, self._build_record(own_entry.value.registered_ms))

        self._peers = {
            holder: _ObservedCoordinator(entry.value, self._count_missed_renewals(entry.value))
            for holder, entry in entries.items()
        }
        alive = [own_entry.value]
        alive += [peer.record for peer in self._peers.values() if peer.is_renewing and not peer.record.stopped]

        for holder, entry in entries.items():
            if entry.value not in alive and is_obsolete(entry.value, alive, clock_ms()):
                del self._peers[holder]
                await self._store.remove(entry)

    async def report_stop(self) -> None:
        """Try briefly to mark this coordinator's document as stopped. Cancel `run` first.

        The document is not deleted, because a coordinator that stops without a replacement must raise an alarm.
        """
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                for entry in await self._store.load_all():
                    if entry.value.holder == self._holder:
                        await self._store.compare_and_set(entry, msgspec.structs.replace(entry.value, stopped=True))

    def list_coordinators(self) -> list[CoordinatorStatus]:
        """Return the cached status of this coordinator and its peers, sorted by address."""
        own = _ObservedCoordinator(self._build_record(registered_ms=0), missed_renewals=0)
        statuses = [self._build_status(coordinator) for coordinator in (own, *self._peers.values())]
        return sorted(statuses, key=lambda status: status.address)

    def _build_status(self, coordinator: _ObservedCoordinator) -> CoordinatorStatus:
        record = coordinator.record
        is_leader = record.leads
        if is_leader and record.holder != self._holder:
            # The previous leader's document may be a few seconds out of date.
            is_leader = coordinator.is_renewing and not self._is_leader()
        return CoordinatorStatus(
            address=record.address,
            version=record.version,
            leads=is_leader,
            answers=coordinator.is_renewing,
            clock_ahead_ms=record.clock_skew.offset_ms,
            clock_error_ms=record.clock_skew.error_ms,
            lacks_alarm=record.lacks_alarm,
            min_lock_days=record.min_lock_days,
            sas_token_expires_ms=record.sas_token_expires_ms,
            **record.certificate_expiry._asdict(),
        )

    def _build_record(self, registered_ms: int) -> CoordinatorRecord:
        expiry = read_certificate_expiry()
        return CoordinatorRecord(
            holder=self._holder,
            address=self._address,
            version=__version__,
            leads=self._is_leader(),
            certificate=(expiry.certificate_name, expiry.certificate_expires_ms, expiry.authority_expires_ms),
            registered_ms=registered_ms,
            renewed_ms=clock_ms(),
            clock_skew=self.clock_skew,
            lacks_alarm=self._lacks_alarm,
            min_lock_days=self._min_lock_days,
            sas_token_expires_ms=read_sas_expiry_ms(),
            certificate_lifetime_ms=expiry.certificate_lifetime_ms,
            authority_lifetime_ms=expiry.authority_lifetime_ms,
            has_external_authority=expiry.has_external_authority,
        )

    def _count_missed_renewals(self, record: CoordinatorRecord) -> int:
        if record.holder not in self._peers:
            return _MAX_MISSED_RENEWALS if clock_ms() - record.renewed_ms > _OLD_DOCUMENT_MS else 0
        previous = self._peers[record.holder]
        return previous.missed_renewals + 1 if record == previous.record else 0


def is_obsolete(silent: CoordinatorRecord, alive: list[CoordinatorRecord], now_ms: int) -> bool:
    """Return whether the document of a coordinator that is down can be deleted, which clears its warning.

    It can be deleted if at least two coordinators remain, if a new coordinator replaced it, or after a week.
    In Kubernetes, a restarted coordinator looks like a new one because its name and address change.
    """
    is_replaced = any(record.registered_ms > silent.renewed_ms for record in alive)
    return len(alive) > 1 or is_replaced or now_ms - silent.renewed_ms > _FORGET_AFTER_MS
