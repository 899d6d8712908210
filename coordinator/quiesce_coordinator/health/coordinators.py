"""Which coordinators a cluster has, and which of them are alive.

Each coordinator renews its document in the system database. It counts another one as down if that document stays the
same during several of its own renewals. So a cluster that accepts no writes makes no coordinator look down, and
coordinators need no connection to each other.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import msgspec

from quiesce import __version__
from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.conditions_pb2 import CoordinatorStatus
from quiesce_coordinator.cluster_state.documents import DocumentStore, define_json_class
from quiesce_coordinator.health.state import ClockOffset, await_result_or_error
from quiesce_core.repository.storage.sas_token import read_sas_expiry_ms
from quiesce_core.server.expiry import CertificateExpiry
from quiesce_core.server.tls import read_certificate_expiry

RENEW_INTERVAL_S = 5.0
_RENEW_TIMEOUT_S = 10.0
_STOP_TIMEOUT_S = 1.0
_MAX_MISSED_RENEWALS = 4
# A coordinator that has just started trusts the clocks if a document is this old. They differ by 5 minutes at most.
_OLD_DOCUMENT_MS = 10 * 60_000
# A coordinator that was removed on purpose is forgotten after this time.
_FORGET_AFTER_MS = 7 * DAY_MS
_NO_SKEW = ClockOffset(0, 0)


class CoordinatorRecord(msgspec.Struct, frozen=True):
    """The document of a coordinator. Times are Unix milliseconds on its clock."""

    holder: str
    address: str
    version: str
    leads: bool
    certificate: CertificateExpiry
    registered_ms: int
    renewed_ms: int
    # Compared with the clocks of the nodes.
    clock_skew: ClockOffset = _NO_SKEW
    lacks_alarm: bool = False
    # It has shut down, so the others need not wait for missed renewals before they forget it.
    stopped: bool = False
    sas_token_expires_ms: int = 0


class CoordinatorRegistry:
    """Renews the document of this coordinator, and watches the others. `holder` and `address` are as in Leadership."""

    def __init__(
        self, client: AsyncClient, *, holder: str, address: str, is_leader: Callable[[], bool], lacks_alarm: bool
    ) -> None:
        self._store = DocumentStore(
            client, define_json_class("Coordinator", CoordinatorRecord, lambda record: record.holder)
        )
        self._holder = holder
        self._address = address
        self._is_leader = is_leader
        self._lacks_alarm = lacks_alarm
        # The monitor measures it.
        self.clock_skew = _NO_SKEW
        # By holder: the document of each other coordinator, and for how many renewals it has stayed the same.
        self._others: dict[str, tuple[CoordinatorRecord, int]] = {}

    async def run(self) -> None:
        """Renew the document until cancelled. Other conditions report why the cluster refuses this."""
        while True:
            await await_result_or_error(self.renew(), "the cluster", _RENEW_TIMEOUT_S)
            await asyncio.sleep(RENEW_INTERVAL_S)

    async def renew(self) -> None:
        """Write the own document, read the others, and remove those of replaced coordinators. Raises QuiesceError."""
        entries = {entry.value.holder: entry for entry in await self._store.load_all()}
        if (own_entry := entries.pop(self._holder, None)) is None:
            await self._store.ensure_class()
            own_entry = await self._store.create(self._build_record(clock_ms()))
        else:
            await self._store.compare_and_set(own_entry, self._build_record(own_entry.value.registered_ms))
        self._others = {
            holder: (entry.value, self._count_missed_renewals(entry.value)) for holder, entry in entries.items()
        }
        alive = [
            own_entry.value,
            *(
                record
                for record, missed in self._others.values()
                if missed < _MAX_MISSED_RENEWALS and not record.stopped
            ),
        ]
        for holder, entry in entries.items():
            if entry.value not in alive and is_obsolete(entry.value, alive, clock_ms()):
                del self._others[holder]
                await self._store.remove(entry)

    async def report_stop(self) -> None:
        """Mark the own document as stopped, if the cluster answers soon. Cancel `run` first.

        The document stays, because a coordinator that stops without a replacement must raise an alarm.
        """
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(_STOP_TIMEOUT_S):
                for entry in await self._store.load_all():
                    if entry.value.holder == self._holder:
                        await self._store.compare_and_set(entry, msgspec.structs.replace(entry.value, stopped=True))

    def list_coordinators(self) -> list[CoordinatorStatus]:
        """Return this coordinator and the others, by address. This does not ask the cluster."""
        records = [(self._build_record(0), 0), *self._others.values()]
        statuses = (
            CoordinatorStatus(
                address=record.address,
                version=record.version,
                # The document of the previous leader may be some seconds old.
                leads=record.leads
                and (record.holder == self._holder or (missed < _MAX_MISSED_RENEWALS and not self._is_leader())),
                answers=missed < _MAX_MISSED_RENEWALS,
                clock_ahead_ms=record.clock_skew.offset_ms,
                clock_error_ms=record.clock_skew.error_ms,
                lacks_alarm=record.lacks_alarm,
                sas_token_expires_ms=record.sas_token_expires_ms,
                **record.certificate._asdict(),
            )
            for record, missed in records
        )
        return sorted(statuses, key=lambda status: status.address)

    def _build_record(self, registered_ms: int) -> CoordinatorRecord:
        certificate = read_certificate_expiry()
        return CoordinatorRecord(
            self._holder,
            self._address,
            __version__,
            self._is_leader(),
            certificate,
            registered_ms,
            clock_ms(),
            self.clock_skew,
            self._lacks_alarm,
            sas_token_expires_ms=read_sas_expiry_ms(),
        )

    def _count_missed_renewals(self, record: CoordinatorRecord) -> int:
        if record.holder not in self._others:
            return _MAX_MISSED_RENEWALS if clock_ms() - record.renewed_ms > _OLD_DOCUMENT_MS else 0
        previous_record, missed = self._others[record.holder]
        return missed + 1 if record == previous_record else 0


def is_obsolete(silent: CoordinatorRecord, alive: list[CoordinatorRecord], now_ms: int) -> bool:
    """Return whether to forget a silent coordinator: another one can take over, or a new one has replaced it.

    In Kubernetes, a coordinator that starts again has another name and address.
    """
    is_replaced = any(record.registered_ms > silent.renewed_ms for record in alive)
    return len(alive) > 1 or is_replaced or now_ms - silent.renewed_ms > _FORGET_AFTER_MS
