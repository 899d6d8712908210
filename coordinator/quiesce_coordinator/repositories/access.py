"""The coordinator's access to repositories. `Repositories.get` returns a handle, and all calls go through that handle.

The handle adds the profile, checks the protection that the cluster remembers, and runs each call in a thread with
deadlines. Each repository has its own threads, so a repository that hangs fails alone, as with any other error.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec
import structlog

from quiesce import reasons
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LeaseLost,
    QuiesceError,
    RepositoryBusy,
    RepositoryMissing,
    RepositoryStalled,
    RepositoryUnreachable,
    is_error,
)
from quiesce.rpc.tls import read_file
from quiesce.v1 import snapshots_pb2
from quiesce.v1.node_pb2 import RepositoryProtection
from quiesce.v1.snapshots_pb2 import VerifyProgress
from quiesce_coordinator.repositories.known_repositories import KnownRepositories
from quiesce_coordinator.repositories.threads import BackgroundThreads
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.paths import (
    DEFAULT_REPOSITORY,
    is_bucket_address,
    parse_repository_address,
    resolve_shared_repository,
    strip_profile,
)
from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import list_archived_timelines
from quiesce_core.repository.maintenance.copying import open_copy_target
from quiesce_core.repository.maintenance.recovery_kit import check_receipts
from quiesce_core.repository.maintenance.summary import (
    DrillRecord,
    measure_stored_bytes,
    put_drill_record,
    summarise_all_snapshots,
)
from quiesce_core.repository.removal import pin_while_reading
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.snapshots.targets import find_snapshot
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.protection import (
    ANY_PROTECTION,
    Protection,
    build_missing_repository_error,
    check_protection,
    format_init_command,
    needs_encryption,
)
from quiesce_core.repository.storage.waiting import (
    MIN_REPORTED_OUTAGE_S,
    limit_repository_wait,
    start_in_thread,
    wait_for_repositories,
)
from quiesce_core.server.daemon_certificate import get_process_certificate
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest, PolicyDocument, decode_manifest

log = structlog.get_logger()

Result = TypeVar("Result")
# A repository that takes longer to open counts as stalled. The first step of a backup has the same limit.
_PROBE_TIMEOUT_S = 15.0
# After this time, a caller gets the result of the previous probe. The health monitor waits six seconds.
_PROBE_WAIT_S = 3.0
# An answer that is only a warning is not worth a longer wait. Clients wait ten seconds for the whole call.
_LOCK_DAYS_TIMEOUT_S = 6.0
_MEASURE_TIMEOUT_S = 10.0


class Lane(Enum):
    """A kind of work with its own threads in each repository, so that many slow calls of one kind fail no other."""

    BACKUP = auto()
    # Retention, copies and checks.
    UPKEEP = auto()
    # Drills, recoveries and verifications. Their requests outlast an outage, as do those of backups and upkeep.
    JOBS = auto()
    # Policies that wait for the end of an outage before they start their backups.
    SCHEDULES = auto()
    # Short commands of operators.
    REQUESTS = auto()
    # Users who read records from snapshots.
    READERS = auto()
    # Searches in the archive, which may take long.
    SEARCHES = auto()
    # Monitors ask all the time, also while a repository hangs.
    PROBES = auto()


class SnapshotOrigin(NamedTuple):
    """What the coordinator adds to the draft of a manifest: who started the backup, and when the snapshot was taken."""

    policy: str = ""
    manual_run: bool = False
    # Calendar time in Unix milliseconds; 0: unknown. The draft has log time, which stays ahead after wrong clocks.
    taken_ms: int = 0
    # The fields of the manifest that say to which lineage it belongs.
    lineage_fields: Mapping[str, object] = {}


class _Inspection(NamedTuple):
    """The protection of a repository, and whether its recovery kits are current."""

    protection: Protection
    kits: snapshots_pb2.KitReceipts


class Repositories:
    """The repositories of the configuration, and what their handles share.

    Args:
        client: the cluster, which remembers the protection of each repository.
        configured: the addresses by name.
        profiled_addresses: for each address, the address with its profile.
        stall_s: the deadline of a small operation in a directory. Requests to a bucket have their own deadlines.
        load_policies: returns the cluster's policies, for the manifests.
        list_authority_fingerprints: returns the certificate authorities that the cluster trusts, for the manifests.
    """

    def __init__(
        self,
        client: DaemonClient,
        configured: Mapping[str, str],
        profiled_addresses: Mapping[str, str] | None = None,
        stall_s: float = 120.0,
        load_policies: Callable[[], Awaitable[list[PolicyDocument]]] | None = None,
        list_authority_fingerprints: Callable[[], list[str]] = list,
    ) -> None:
        self.configured = configured
        self.profiled_addresses = profiled_addresses or {}
        self.known = KnownRepositories(client, configured)
        self.stall_s = stall_s
        self.load_policies = load_policies
        self.list_authority_fingerprints = list_authority_fingerprints
        # By lane, and by the locations that a call uses.
        self.threads = defaultdict[tuple[Lane, tuple[str, ...]], BackgroundThreads](BackgroundThreads)
        self.running_probes: set[asyncio.Task[_Inspection | QuiesceError]] = set()
        # By location: the result of the probe that has ended last.
        self.probe_results: dict[str, _Inspection | QuiesceError] = {}

    def get(self, name: str, lane: Lane = Lane.REQUESTS) -> RepositoryHandle:
        """Return the repository with a name or an address; see `resolve_repository`. Raises UnknownRepository."""
        return RepositoryHandle(self, resolve_repository(name, self.configured), lane)

    async def list_statuses(
        self, names: Iterable[str], copy_routes: Collection[tuple[str, str]]
    ) -> list[snapshots_pb2.RepositoryStatus]:
        """Return the states of repositories. `copy_routes` has the addresses of sources and their targets.

        Raises:
            QuiesceError: the cluster does not answer.
        """

        async def get_status(name: str) -> snapshots_pb2.RepositoryStatus:
            sources = [source for source, target in copy_routes if target == self.configured[name]]
            return await self.get(name).get_status(name, sources)

        await self.known.load()
        return await asyncio.gather(*map(get_status, names))

    def find_location(self, name: str) -> str:
        """Return the address of a repository, or an empty text if the configuration does not name it."""
        try:
            return self.get(name).location
        except QuiesceError as error:
            if not is_error(error, reasons.unknown_repository):
                raise
            return ""


class RepositoryHandle:
    """One repository. `location` is its address without the profile, as documents and messages have it."""

    def __init__(self, owner: Repositories, location: str, lane: Lane) -> None:
        self.location = location
        self._owner = owner
        self._known = owner.known
        self._lane = lane
        # An operator can also start retention, and then waits for the answer.
        is_own_upkeep = lane is Lane.UPKEEP and PRINCIPAL.get() == OWN_WORK
        self._outlasts_outages = is_own_upkeep or lane in (Lane.BACKUP, Lane.JOBS, Lane.SCHEDULES)

    @property
    def name(self) -> str:
        """Its first name in the configuration."""
        names = (name for name, address in self._owner.configured.items() if address == self.location)
        return next(names, self.location)

    @property
    def address_with_profile(self) -> str:
        """The address for a node or a child process. Never store it: the next coordinator may have another profile."""
        return self._owner.profiled_addresses.get(self.location, self.location)

    @property
    def expected_protection(self) -> Protection:
        """What the cluster remembers about the repository. Without an id, the cluster has never used it."""
        return self._known.get_expected_protection(self.location)

    def in_lane(self, lane: Lane) -> RepositoryHandle:
        """Return a handle that uses the threads of another lane."""
        return RepositoryHandle(self._owner, self.location, lane)

    async def run(
        self,
        call: Callable[[Repository], Result],
        *,
        source: RepositoryHandle | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> Result:
        """Open the repository in a thread, and call `call` with it. `on_progress` follows each storage operation.

        Raises:
            RepositoryChanged: it is not the repository that the cluster remembers.
            RepositoryStalled, RepositoryBusy: as in `run_blocking`.
        """
        await self._known.refresh()
        expected = self.expected_protection
        return await self.run_blocking(lambda: call(self._open(expected, on_progress=on_progress)), source=source)

    async def run_copy(self, source: RepositoryHandle, call: Callable[[Repository, Repository], Result]) -> Result:
        """Like `run`, for a call that gets `source` and then this repository."""
        original = await source.run(lambda repository: repository)
        return await self.run(partial(call, original), source=source)

    async def run_blocking(self, call: Callable[[], Result], *, source: RepositoryHandle | None = None) -> Result:
        """Return the result of a call that uses what `run` has opened, and perhaps reads `source`.

        Raises:
            RepositoryStalled: a repository hangs. The call continues if the repository answers again.
            RepositoryBusy: too many earlier calls to this repository are still running.
        """
        # A pair has its own threads, because a source that hangs must not use up those of the target.
        locations = (self.location, source.location) if source else (self.location,)
        threads = self._owner.threads[self._lane, locations]
        try:
            return await wait_for_repositories(threads.run(self.location, call), locations, hang_s=self._owner.stall_s)
        except RepositoryBusy:
            self.check_not_stalled()
            raise

    def check_not_stalled(self) -> None:
        """Raise RepositoryStalled if any operation on a repository has passed its deadline, and still runs."""
        wait = get_link(self.location).find_wait(hang_s=self._owner.stall_s)
        if wait is not None and wait.is_overdue:
            raise RepositoryStalled(repository=self.location, seconds=f"{self._owner.stall_s:g}")

    def _open(
        self, expected: Protection, *, create: bool = False, on_progress: Callable[[], None] = lambda: None
    ) -> Repository:
        """Open the repository, which blocks. Raises UnsupportedAddress if other machines cannot use the address."""
        address = resolve_shared_repository(self.address_with_profile)
        return open_repository(
            address, create=create, expected=expected, retry_limit=self._choose_retry_limit(), on_progress=on_progress
        )

    def _choose_retry_limit(self) -> RetryLimit:
        if not self._outlasts_outages:
            return RetryLimit.CALL
        # The address of a repository that the cluster has never used may be wrong.
        return RetryLimit.JOB if self.expected_protection.id else RetryLimit.COMMAND

    def _build_lost_error(self, expected: Protection) -> RepositoryMissing:
        """Return the error for a missing repository that the cluster has used. Its remedy keeps the protection."""
        location = self.address_with_profile
        detail = (
            "this cluster has used a repository there. If a file system is not mounted, mount it. To begin a new "
            f"repository, run `{format_init_command(parse_repository_address(location), expected)}`, and then "
            f"`quiesce repository accept {shlex.quote(location)}`"
        )
        if expected.id and expected.lock_days:
            detail += ". Its locked snapshots can still be read with `--bucket-time` and a time before the loss"
        return RepositoryMissing(repository=location, detail=detail)

    async def check_copy_target(self, source: RepositoryHandle, *, is_first_copy: bool) -> None:
        """Check that this repository may get copies from `source`. The first copy to a new address creates it.

        Raises:
            RepositoryUnusable: a repository is missing or has changed, or this one is less protected than the source.
        """
        await self._known.load()
        source_protection = await source.read_protection()
        expected = self.expected_protection
        lock_days = 0 if self._known.is_accepted(self.location) else source_protection.lock_days
        create = is_first_copy and not expected.id
        remedy = f"let an administrator run `quiesce repository accept {shlex.quote(self.location)}`"

        def open_own(_address: str, **options: Any) -> Repository:
            return self._open(**options)

        def open_target() -> Protection:
            try:
                return open_copy_target(
                    self.location, lock_days, create=create, remedy=remedy, expected=expected, opener=open_own
                ).protection
            except RepositoryMissing:
                if create:
                    raise
                raise self._build_lost_error(expected._replace(lock_days=max(expected.lock_days, lock_days))) from None

        await self._known.store_protection(self.location, await self.run_blocking(open_target))

    async def check_writable(self, *, create: bool = True) -> None:
        """Check that a repository is the known one and is writable. The cluster remembers a new repository.

        With `create`, a missing repository is created, with at least the protection that the cluster expects there.

        Raises:
            RepositoryMissing: it does not exist, and `create` is not set or it must be encrypted.
            RepositoryChanged, RepositoryNotEncrypted: it lacks the expected protection.
            RepositoryUnusable, RepositoryFull: it is not writable.
        """
        await self._known.load()
        expected = self.expected_protection

        def open_and_check() -> tuple[Protection, bool]:
            try:
                repository = self._open(expected)
                created = False
            except RepositoryMissing:
                if not create or (expected.id and expected.encrypted):
                    raise self._build_lost_error(expected) from None
                repository = self._open(expected._replace(id=""), create=True)
                created = True
            repository.objects.check_writable()
            return repository.protection, created

        actual, created = await self.in_lane(Lane.BACKUP).run_blocking(open_and_check)
        await self._known.store_protection(self.location, actual, replace=created)

    async def find_stall(self) -> RepositoryStalled | RepositoryUnreachable | None:
        """Open a repository, and return the error if it hangs. Other errors count as an answer.

        For a bucket, this waits through an outage as a backup would, and returns the error if the outage is too long.
        """
        if is_bucket_address(self.location):
            try:
                await self.in_lane(Lane.SCHEDULES).read_protection()
            except QuiesceError as error:
                if isinstance(error, RepositoryUnreachable):
                    return error
            return None
        try:
            async with limit_repository_wait(self.location, _PROBE_TIMEOUT_S):
                with contextlib.suppress(QuiesceError):
                    await self.run_blocking(lambda: self._open(ANY_PROTECTION))
        except RepositoryStalled as stall:
            return stall
        return None

    async def get_status(self, name: str, sources: Sequence[str] = ()) -> snapshots_pb2.RepositoryStatus:
        """Return the expected and the actual protection of a repository, and the error if it is refused.

        `sources` are the repositories whose copies it gets. If it is missing, the remedy has their locks.
        """
        expected = self.expected_protection
        status = snapshots_pb2.RepositoryStatus(name=name, address=self.location, expected=expected.to_message())
        status.address_with_profile = self.address_with_profile
        try:
            try:
                actual, kits = await self._probe_repository()
            except RepositoryMissing:
                if expected.id:
                    raise self._build_lost_error(expected) from None
                repository_address = parse_repository_address(self.address_with_profile)
                status.expected.encrypted |= needs_encryption(repository_address)
                lock_days = max(
                    self._known.get_expected_protection(address).lock_days for address in (self.location, *sources)
                )
                raise build_missing_repository_error(
                    repository_address, expected._replace(lock_days=lock_days)
                ) from None
            status.actual.CopyFrom(actual.to_message())
            status.kits.CopyFrom(kits)
            check_protection(parse_repository_address(self.location), actual, expected)
        except QuiesceError as error:
            status.error_reason = error.reason
            status.error_fields.update(error.fields)
        return status

    async def add_stored_bytes(self, status: snapshots_pb2.RepositoryStatus) -> None:
        """Set the size in the status of a repository, unless the listing fails or takes too long."""
        with warn_on_error("the size of a repository is not known", QuiesceError):
            async with limit_repository_wait(self.location, _MEASURE_TIMEOUT_S):
                status.stored_bytes = await self.run(measure_stored_bytes)

    async def _probe_repository(self) -> _Inspection:
        """Inspect a repository. If that is slow, it continues, and the previous result counts meanwhile.

        So a distant repository or a busy machine causes no alarm, and a repository that hangs delays no answer.

        Raises:
            RepositoryStalled, and the errors of opening a repository.
        """

        async def run_probe() -> _Inspection | QuiesceError:
            result: _Inspection | QuiesceError
            try:
                async with limit_repository_wait(self.location, _PROBE_TIMEOUT_S):
                    result = await self.in_lane(Lane.PROBES).inspect_repository()
            except RepositoryBusy:
                result = RepositoryStalled(repository=self.location, seconds=f"{_PROBE_TIMEOUT_S:g}")
            except QuiesceError as error:
                result = error
            self._owner.probe_results[self.location] = result
            return result

        # Reads may work while writes hang.
        self.check_not_stalled()
        link = get_link(self.location)
        if link.is_bucket and (outage := link.find_outage(MIN_REPORTED_OUTAGE_S)) is not None:
            raise outage
        probe = asyncio.create_task(run_probe())
        self._owner.running_probes.add(probe)
        probe.add_done_callback(self._owner.running_probes.discard)
        await asyncio.wait([probe], timeout=_PROBE_WAIT_S if self.location in self._owner.probe_results else None)
        result = probe.result() if probe.done() else self._owner.probe_results[self.location]
        is_known = bool(self.expected_protection.id)
        if isinstance(result, RepositoryMissing) and is_known and not probe.done():
            # It may have been created or mounted since that result, and then `repository init` is dangerous advice.
            raise RepositoryStalled(repository=self.location, seconds=f"{_PROBE_WAIT_S:g}")
        if isinstance(result, QuiesceError):
            raise result
        return result

    async def inspect_repository(self) -> _Inspection:
        """Return the protection of whichever repository is at the address, and the state of its recovery kits."""

        def open_and_inspect() -> _Inspection:
            repository = self._open(ANY_PROTECTION)
            certificate = get_process_certificate()
            trusted_certificates = read_file(certificate.authorities.path) if certificate else b""
            return _Inspection(repository.protection, check_receipts(repository, self.location, trusted_certificates))

        return await self.run_blocking(open_and_inspect)

    async def accept(self, actual: Protection) -> None:
        """Make the cluster remember the repository that is at an address now.

        Raises:
            RepositoryChanged: its protection is not `actual`.
            RepositoryUnusable: the coordinator cannot open it.
        """
        await self.run_blocking(lambda: self._open(actual))
        await self._known.store_protection(self.location, actual, accept=True)

    async def publish_draft(
        self,
        draft: bytes,
        epoch: int,
        impact: Mapping[str, Any],
        replica_content_ids: Mapping[int, str],
        origin: SnapshotOrigin = SnapshotOrigin(),  # noqa: B008 - it is immutable
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        """Complete a worker's draft, and write the manifest to the repository.

        Another thread calls `on_progress` whenever the repository has answered.

        Raises:
            LeaseLost: the draft was made under another epoch.
            SnapshotExists, SnapshotObjectGone, RepositoryFull, RepositoryUnusable: the manifest was not written.
        """
        policies = await self._try_load_policies()
        expected = self.expected_protection
        repositories = self._known.to_manifest_documents()

        def write_manifest() -> None:
            manifest = msgspec.structs.replace(decode_draft(draft), **origin.lineage_fields)
            if manifest.log_position.epoch != epoch:
                raise LeaseLost(epoch=manifest.log_position.epoch)
            position = manifest.log_position
            content_ids = {str(node): content_id for node, content_id in replica_content_ids.items()}
            manifest = msgspec.structs.replace(manifest, repositories=repositories)
            self._open(expected, on_progress=on_progress).publish_manifest(
                msgspec.structs.replace(
                    manifest,
                    log_position=msgspec.structs.replace(position, time_ms=origin.taken_ms or position.time_ms),
                    checkpoint_log_time_ms=position.time_ms,
                    impact=dict(impact),
                    replica_content_ids=content_ids or None,
                    policy=origin.policy,
                    manual_run=origin.manual_run,
                    policies=policies,
                    authority_fingerprints=self._owner.list_authority_fingerprints(),
                ),
                on_locked=on_progress,
            )

        await self.in_lane(Lane.BACKUP).run_blocking(write_manifest)

    async def _try_load_policies(self) -> list[PolicyDocument] | None:
        if self._owner.load_policies is None:
            return None
        try:
            return await self._owner.load_policies()
        except QuiesceError as error:
            # A snapshot without the policies is better than none.
            log.warning("the snapshot is published without the policies", error=error.message())
            return None

    async def withdraw_snapshot(self, snapshot_id: str, reason: str) -> bool:
        """Make sure that a snapshot will never be published. Return False if it is published already.

        Raises:
            RepositoryFull, RepositoryUnusable: it is unknown whether the snapshot is published.
        """
        expected = self.expected_protection
        return await self.in_lane(Lane.BACKUP).run_blocking(
            lambda: self._open(expected).withdraw_snapshot(snapshot_id, reason)
        )

    async def list_snapshots(self) -> list[snapshots_pb2.SnapshotSummary]:
        """Return the snapshots, oldest first. Those with a damaged manifest come before them."""

        def warn_damaged_drill(damage: DamagedObject) -> None:
            log.warning("the record of a restore drill cannot be read", error=damage.message())

        return await self.run(lambda repository: summarise_all_snapshots(repository, warn_damaged_drill))

    async def find_manifest(
        self, snapshot_id: str, source_cluster: str = "", lineage: Lineage | None = None
    ) -> Manifest:
        """Return the manifest of a snapshot; see `find_snapshot`."""
        return await self.run(lambda repository: find_snapshot(repository, snapshot_id, source_cluster, lineage))

    async def has_archive(self, cluster_id: str) -> bool:
        """Return whether a repository may have change files of a cluster."""
        return cluster_id in await self.run(list_archived_timelines)

    async def read_protection(self) -> RepositoryProtection:
        """Check a repository, and return its protection. A node that restores from it must find the same."""
        return await self.run(lambda repository: repository.protection.to_message())

    async def read_lock_days(self) -> int:
        """Return for how many days a repository locks its snapshots; 0: for none.

        If the repository does not answer, this is the value that the cluster remembers.
        """
        try:
            async with limit_repository_wait(self.location, _LOCK_DAYS_TIMEOUT_S):
                return (await self._probe_repository()).protection.lock_days
        except QuiesceError:
            return self.expected_protection.lock_days

    async def put_drill_record(self, record: DrillRecord) -> None:
        """Store the record of a drill beside its snapshot.

        Raises:
            RepositoryFull, RepositoryUnusable: it was not written.
        """
        await self.run(lambda repository: put_drill_record(repository, record))

    async def verify_snapshot(self, snapshot_id: str, on_progress: Callable[[VerifyProgress], None]) -> None:
        """Check every object of a snapshot. `on_progress` runs on the working thread, and may raise an error to stop.

        Raises:
            DamagedObject: the first damaged object.
        """

        def pin_and_verify(repository: Repository) -> None:
            manifest = find_snapshot(repository, snapshot_id)
            with pin_while_reading(
                repository, manifest.snapshot_id, "it is being checked", on_pin_failure=_warn_unpinned
            ):
                check_repository(repository, Depth.RECORDS, [manifest], on_page=on_progress)

        await self.run(pin_and_verify)

    @contextlib.asynccontextmanager
    async def pin_temporarily(self, snapshot_id: str, reason: str) -> AsyncIterator[None]:
        """Protect a snapshot from removal while the block runs.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: it cannot be protected.
        """
        pin = contextlib.ExitStack()
        lock = threading.Lock()
        released = threading.Event()

        def acquire_pin(repository: Repository) -> None:
            with lock:
                if not released.is_set():
                    pin.enter_context(pin_while_reading(repository, snapshot_id, reason, on_pin_failure=_warn_unpinned))

        def release_pin() -> None:
            released.set()
            with lock:
                pin.close()

        try:
            await self.run(acquire_pin)
        except BaseException:
            # After a cancellation or a stall, the other thread may still create the pin.
            start_in_thread(release_pin)
            raise
        try:
            yield
        finally:
            try:
                await self.run_blocking(release_pin)
            except (RepositoryBusy, RepositoryStalled):
                # The pin must not stay because of other calls.
                start_in_thread(release_pin)


def decode_draft(draft: bytes) -> Manifest:
    """Return the manifest in a worker's draft. Raises QuiesceError if the draft is malformed."""
    try:
        return decode_manifest(draft)
    except MalformedObject as error:
        raise QuiesceError(detail=f"the worker sent an invalid manifest: {error}") from error


def _warn_unpinned(error: QuiesceError) -> None:
    log.warning("a snapshot is read without a pin", error=error.message())


def resolve_repository(repository: str, repositories: Mapping[str, str]) -> str:
    """Return the address of a repository that a request or a policy names.

    Callers cannot make this process, or a node, open another place than those in the configuration.

    Args:
        repository: the name. Empty: the default repository. The address of a repository also counts as its name,
            because answers contain it, and so do the policies in old snapshots.
        repositories: the addresses in the configuration, by name.

    Raises:
        UnknownRepository: the configuration does not name it.
    """
    name = repository or DEFAULT_REPOSITORY
    if name in repositories:
        return repositories[name]
    # The address in a remedy has its profile.
    address = strip_profile(name) if is_bucket_address(name) else name
    if address in repositories.values():
        return address
    raise reasons.unknown_repository(repository=name, known=", ".join(repositories) or "none")


def require_snapshot_id(snapshot_id: str) -> str:
    """Return the snapshot id in a request. Raises InvalidRequest if it is empty."""
    if not snapshot_id:
        raise InvalidRequest(detail="the snapshot id is missing; use `latest` for the newest snapshot")
    return snapshot_id
