"""Asynchronous access to repositories. `Repositories.get` returns a handle, and all calls go through that handle.

Repository code is blocking, so the handle runs each call in a thread, with timeouts. It also adds the configured
profile to the address, and checks the repository's "protection" (its id, encryption and object lock) against the
values recorded in the cluster.

Each repository has its own threads, so a hung repository causes an ordinary error and does not affect the others. Its
threads for callers are separate from those for the coordinator's own work, so that no caller can stop a backup. A
caller's requests get the caller's deadline, while jobs and upkeep wait out an outage: see storage/gateway.py in core.
"""

import asyncio
import contextlib
import math
import shlex
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import structlog

from quiesce.durations import QUICK_TIMEOUT_S
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LeaseLost,
    LockPeriodTooShort,
    QuiesceError,
    RepositoryBusy,
    RepositoryChanged,
    RepositoryMissing,
    RepositoryStalled,
    RepositoryUnreachable,
    UnknownRepository,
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
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import list_archived_timelines
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.maintenance.copying import open_copy_target
from quiesce_core.repository.maintenance.recovery_kit import check_receipts
from quiesce_core.repository.maintenance.summary import (
    DrillRecord,
    measure_daily_sizes,
    put_drill_record,
    summarise_all_snapshots,
)
from quiesce_core.repository.name_uses import compare_names_with
from quiesce_core.repository.removal import pin_while_reading
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.snapshots.copies import RepositorySource, open_copies
from quiesce_core.repository.snapshots.names import SnapshotFilter, accept_any_snapshot, find_snapshot, find_snapshot_id
from quiesce_core.repository.storage.gateway import limit_retries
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
from quiesce_core.server.calls import detach_from_call, get_caller_timeout_s
from quiesce_core.server.daemon_certificate import get_process_certificate
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import (
    Manifest,
    PolicyDocument,
    add_manifest_to_uploads,
    decode_manifest,
    is_generated_snapshot_id,
)

log = structlog.get_logger()

# The shares of the caller's time for optional steps.
_MEASURE_SHARE = 0.5
_PROBE_SHARE = 0.5


class SnapshotOrigin(NamedTuple):
    """The fields that the coordinator adds to a draft manifest: what started the backup, and when it was taken."""

    # Wall-clock time in Unix milliseconds, or 0 if unknown. The draft's log time stays ahead after a clock error.
    taken_ms: int = 0
    # The manifest fields that identify the snapshot's request and its lineage.
    manifest_fields: Mapping[str, object] = {}


class _Inspection(NamedTuple):
    """The protection of a repository, and whether its recovery kits are current."""

    protection: Protection
    kits: snapshots_pb2.KitReceipts


class Repositories:
    """The configured repositories, and the state that their handles share.

    Args:
        client: a client for the cluster, which records the protection of each repository.
        configured: the repository addresses by name.
        profiled_addresses: maps each address to the same address with its profile.
        stall_s: the timeout for a small operation on a directory. Bucket requests have their own timeouts.
        load_policies: returns the cluster's policies, for the manifests.
        list_authority_fingerprints: returns the certificate authorities that the cluster trusts, for the manifests.
        min_lock_days: the shortest acceptable lock periods, by repository name.
    """

    def __init__(
        self,
        client: DaemonClient,
        configured: Mapping[str, str],
        profiled_addresses: Mapping[str, str] | None = None,
        stall_s: float = 120.0,
        load_policies: Callable[[], Awaitable[list[PolicyDocument]]] | None = None,
        *,
        list_authority_fingerprints: Callable[[], list[str]],
        min_lock_days: Mapping[str, int] | None = None,
    ) -> None:
        self.configured = configured
        self.profiled_addresses = profiled_addresses or {}
        self.known = KnownRepositories(client, configured, min_lock_days or {})
        self.stall_s = stall_s
        self.load_policies = load_policies
        self.list_authority_fingerprints = list_authority_fingerprints
        # Keyed by the addresses of the repositories that a call uses.
        self.own_threads = defaultdict[tuple[str, ...], BackgroundThreads](BackgroundThreads)
        self.caller_threads = defaultdict[tuple[str, ...], BackgroundThreads](BackgroundThreads)
        # Probes keep arriving while a repository hangs, and must not use up the threads that are needed afterwards.
        self.probe_threads = defaultdict[str, BackgroundThreads](BackgroundThreads)
        self.running_probes: set[asyncio.Task[_Inspection | QuiesceError]] = set()
        # The result of the most recently finished probe, by repository address.
        self.probe_results: dict[str, _Inspection | QuiesceError] = {}

    def get(self, name: str) -> RepositoryHandle:
        """Return a handle for a repository name or address; see `resolve_repository`. Raises UnknownRepository."""
        return RepositoryHandle(self, resolve_repository(name, self.configured))

    async def run_on_all[Result](
        self, first_name: str, call: Callable[[dict[str, RepositorySource]], Result]
    ) -> Result:
        """Run `call` in a thread of one repository. It receives a function that opens each repository, by name.

        The repository `first_name`, if set, comes first. Several names for one address are reduced to the first name.
        """
        await self.known.refresh()
        names = [name for name in (first_name, *self.configured) if name] or [DEFAULT_REPOSITORY]
        handles = list(map(self.get, names))
        windows: list[RecoveryWindow] = []

        def read_windows_once() -> list[RecoveryWindow]:
            if not windows:
                windows.extend(_read_windows(handles))
            return windows

        def call_with_all() -> Result:
            with compare_names_with(read_windows_once):
                return call({handle.name: handle.open for handle in handles})

        return await handles[0].run_blocking(call_with_all)

    async def list_statuses(
        self, names: Iterable[str], copy_routes: Collection[tuple[str, str]]
    ) -> list[snapshots_pb2.RepositoryStatus]:
        """Return the status of the named repositories. `copy_routes` lists the (source, target) addresses of copies.

        Raises:
            QuiesceError: the cluster is unreachable.
        """

        async def get_status(name: str) -> snapshots_pb2.RepositoryStatus:
            sources = [source for source, target in copy_routes if target == self.configured[name]]
            return await self.get(name).get_status(name, sources)

        await self.known.load()
        return await asyncio.gather(*map(get_status, names))

    def find_location(self, name: str) -> str:
        """Return a repository's address, or an empty string if it is not configured."""
        try:
            return self.get(name).location
        except QuiesceError as error:
            if not isinstance(error, UnknownRepository):
                raise
            return ""


class RepositoryHandle:
    """Runs calls on one repository. `location` is the address without its profile, as it is stored and shown."""

    def __init__(self, owner: Repositories, location: str) -> None:
        self.location = location
        self._owner = owner
        self._known = owner.known

    @property
    def name(self) -> str:
        """The first configured name of this repository."""
        names = (name for name, address in self._owner.configured.items() if address == self.location)
        return next(names, self.location)

    @property
    def address_with_profile(self) -> str:
        """The address to pass to a node or child process. Never store it, because profiles differ by coordinator."""
        return self._owner.profiled_addresses.get(self.location, self.location)

    @property
    def expected_protection(self) -> Protection:
        """The protection that the repository must have. Its id is empty if the cluster has never used it."""
        return self._known.get_expected_protection(self.location)

    def list_others(self) -> list[RepositoryHandle]:
        """Return the other configured repositories."""
        locations = dict.fromkeys(self._owner.configured.values())
        return [RepositoryHandle(self._owner, location) for location in locations if location != self.location]

    async def run[Result](
        self,
        call: Callable[[Repository], Result],
        *,
        source: RepositoryHandle | None = None,
        on_progress: Callable[[], None] = lambda: None,
        may_stop: bool = False,
    ) -> Result:
        """Open the repository in a thread and pass it to `call`. `on_progress` runs after each storage operation.

        If `call` resolves a label or a restore point, the other repositories are searched for the name too.

        Raises:
            RepositoryChanged: the repository does not match the protection recorded in the cluster.
            RepositoryStalled, RepositoryBusy: see `run_blocking`.
        """
        await self._known.refresh()
        expected = self.expected_protection

        def open_and_call() -> Result:
            with compare_names_with(lambda: _read_windows(self.list_others())):
                return call(self._open(expected, on_progress=on_progress))

        return await self.run_blocking(open_and_call, source=source, may_stop=may_stop)

    async def run_copy[Result](
        self, source: RepositoryHandle, call: Callable[[Repository, Repository], Result]
    ) -> Result:
        """Like `run`, but `call` receives two repositories: `source` and this one. A cancellation stops it."""
        original = await source.run(lambda repository: repository)
        return await self.run(partial(call, original), source=source, may_stop=True)

    async def run_blocking[Result](
        self,
        call: Callable[[], Result],
        *,
        source: RepositoryHandle | None = None,
        may_stop: bool = False,
        timeout_s: float | None = None,
    ) -> Result:
        """Run a blocking call in one of this repository's threads, without opening the repository for it.

        Args:
            call: the function to run.
            source: another repository from which the call reads.
            may_stop: see `BackgroundThreads.run`.
            timeout_s: how long the caller can wait for an outage to end. By default, a gRPC call has the time that is
                left to it, and the coordinator's own work has no limit.

        Raises:
            RepositoryStalled: a repository is hung. The thread keeps running, and continues if the repository recovers.
            RepositoryBusy: too many earlier calls to this repository are still running.
        """
        is_own_work = PRINCIPAL.get() == OWN_WORK
        if timeout_s is None:
            timeout_s = math.inf if is_own_work else get_caller_timeout_s()
        # Each source and target pair has its own threads, so that a hung source cannot exhaust the target's threads.
        locations = (self.location, source.location) if source else (self.location,)
        threads = (self._owner.own_threads if is_own_work else self._owner.caller_threads)[locations]
        try:
            with limit_retries(timeout_s):
                running = threads.run(self.location, call, may_stop=may_stop)
                return await wait_for_repositories(running, locations, hang_s=self._owner.stall_s)
        except RepositoryBusy:
            self.check_not_stalled()
            raise

    def check_not_stalled(self) -> None:
        """Raise RepositoryStalled if any operation on this repository is still running past its deadline."""
        wait = get_link(self.location).find_wait(hang_s=self._owner.stall_s)
        if wait is not None and wait.is_overdue:
            raise RepositoryStalled(repository=self.location, seconds=f"{self._owner.stall_s:g}")

    def open(self) -> Repository:
        """Open the repository (blocking), and check its protection."""
        return self._open(self.expected_protection)

    def _open(
        self, expected: Protection, *, create: bool = False, on_progress: Callable[[], None] = lambda: None
    ) -> Repository:
        """Open the repository (blocking). Raises UnsupportedAddress if other machines cannot use the address."""
        address = resolve_shared_repository(self.address_with_profile)
        open_address = partial(open_repository, address)
        try:
            return open_address(create=create, expected=expected, on_progress=on_progress)
        except RepositoryChanged:
            # This error recommends `repository accept`, which cannot help if the locks are below the minimum.
            if self._known.get_min_lock_days(self.location):
                self._check_min_lock_days(open_address().protection)
            raise

    def _check_min_lock_days(self, actual: Protection) -> None:
        """Raise LockPeriodTooShort if the coordinator's configuration requires longer locks."""
        min_lock_days = self._known.get_min_lock_days(self.location)
        if actual.lock_days < min_lock_days:
            raise LockPeriodTooShort(repository=self.location, actual=actual, min_lock_days=min_lock_days)

    def _build_lost_error(self, expected: Protection) -> RepositoryMissing:
        """Build the error for a known repository that is missing. The suggested command keeps its protection."""
        location = self.address_with_profile
        init_command = format_init_command(parse_repository_address(location), expected)
        detail = (
            "this cluster has used a repository at that address before. Check that its file system is mounted. "
            f"To start over with a new repository, run `{init_command}`, followed by "
            f"`quiesce repository accept {shlex.quote(location)}`"
        )
        if expected.id and expected.lock_days:
            detail += ". You can still read the locked snapshots by setting `--bucket-time` to a time before the loss"
        return RepositoryMissing(repository=location, detail=detail)

    async def check_copy_target(self, source: RepositoryHandle, *, is_first_copy: bool) -> None:
        """Check that this repository may receive copies from `source`, and record its protection in the cluster.

        The target must lock objects for at least as long as the source, unless an administrator accepted it as it is.
        A missing target is created only for the first copy, and only if the cluster has never used the address.

        Raises:
            RepositoryUnusable: a repository is missing or has changed, or this one is less protected than the source.
        """
        await self._known.load()
        source_protection = await source.read_protection()
        expected = self.expected_protection
        lock_days = 0 if self._known.is_accepted(self.location) else source_protection.lock_days
        create = is_first_copy and not expected.id
        remedy = f"ask an administrator to run `quiesce repository accept {shlex.quote(self.location)}`"

        def open_with_profile(_address: str, **options: Any) -> Repository:
            return self._open(**options)

        def open_target() -> Protection:
            try:
                return open_copy_target(
                    self.location, lock_days, create=create, remedy=remedy, expected=expected, opener=open_with_profile
                ).protection
            except RepositoryMissing:
                if create:
                    raise
                required = expected._replace(lock_days=max(expected.lock_days, lock_days))
                raise self._build_lost_error(required) from None

        await self._known.store_protection(self.location, await self.run_blocking(open_target))

    async def check_writable(self, *, create: bool = True) -> None:
        """Check that the repository is writable and has the expected protection (id, encryption and object lock).

        If `create` is set, a missing repository is created with at least the expected encryption and lock. The
        protection of a new repository is recorded in the cluster.

        Raises:
            RepositoryMissing: the repository does not exist, and either `create` is False or it must be encrypted.
            RepositoryChanged, RepositoryNotEncrypted: the repository does not have the expected protection.
            RepositoryUnusable, RepositoryFull: the repository is not writable.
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

        actual, created = await self.run_blocking(open_and_check)
        await self._known.store_protection(self.location, actual, replace=created)

    async def find_stall(self) -> RepositoryStalled | RepositoryUnreachable | None:
        """Open the repository, and return an error if it is unresponsive. All other errors are ignored.

        For a bucket, this retries through an outage for as long as a backup would.
        """
        if is_bucket_address(self.location):
            try:
                await self.read_protection()
            except QuiesceError as error:
                if isinstance(error, RepositoryUnreachable):
                    return error
            return None
        try:
            async with limit_repository_wait(self.location, MIN_REPORTED_OUTAGE_S):
                with contextlib.suppress(QuiesceError):
                    await self.run_blocking(lambda: self._open(ANY_PROTECTION))
        except RepositoryStalled as stall:
            return stall
        return None

    async def get_status(self, name: str, sources: Sequence[str] = ()) -> snapshots_pb2.RepositoryStatus:
        """Probe the repository, and return its expected and actual protection (id, encryption and object lock).

        If the repository is unusable, the error is stored in the status instead of being raised. `sources` lists the
        addresses of the repositories that are copied to this one. If it was never created, the error suggests a lock
        period at least as long as theirs.
        """
        expected = self.expected_protection
        status = snapshots_pb2.RepositoryStatus(name=name, address=self.location, expected=expected.to_message())
        status.address_with_profile = self.address_with_profile
        try:
            try:
                actual, kits = await self._probe_repository()
            except RepositoryMissing:
                if expected.id:
                    # The cluster has recorded an id for this address, so the repository used to exist.
                    raise self._build_lost_error(expected) from None
                repository_address = parse_repository_address(self.address_with_profile)
                status.expected.encrypted |= needs_encryption(repository_address)
                protections = map(self._known.get_expected_protection, (self.location, *sources))
                required = expected._replace(lock_days=max(protection.lock_days for protection in protections))
                raise build_missing_repository_error(repository_address, required) from None
            status.actual.CopyFrom(actual.to_message())
            status.kits.CopyFrom(kits)
            self._check_min_lock_days(actual)
            check_protection(parse_repository_address(self.location), actual, expected)
        except QuiesceError as error:
            status.error_reason = error.reason
            status.error_fields.update(error.fields)
        return status

    async def add_stored_bytes(self, status: snapshots_pb2.RepositoryStatus) -> None:
        """Set `status.stored_bytes` and `daily_sizes`, unless listing the repository fails or times out."""
        with warn_on_error("could not measure the repository size", QuiesceError):
            async with limit_repository_wait(self.location, get_caller_timeout_s(_MEASURE_SHARE)):
                status.daily_sizes[:] = await self.run(measure_daily_sizes)
                status.stored_bytes = status.daily_sizes[-1]

    async def _probe_repository(self) -> _Inspection:
        """Inspect the repository in a background task, and fall back to the previous result if that is slow.

        A slow probe keeps running and caches its result for later calls. This way, a distant repository or a busy
        machine raises no alarm, and a hung repository does not block the caller. Only the first probe, which has no
        result to fall back to, is awaited in full.

        Raises:
            RepositoryStalled, RepositoryUnreachable: the repository is not responding.
            QuiesceError: the repository could not be opened.
        """

        async def run_probe() -> _Inspection | QuiesceError:
            # Other callers use the result too.
            detach_from_call()
            result: _Inspection | QuiesceError
            try:
                async with limit_repository_wait(self.location, MIN_REPORTED_OUTAGE_S):
                    result = await self._owner.probe_threads[self.location].run(self.location, self._inspect_repository)
            except RepositoryBusy:
                result = RepositoryStalled(repository=self.location, seconds=f"{MIN_REPORTED_OUTAGE_S:g}")
            except QuiesceError as error:
                result = error
            self._owner.probe_results[self.location] = result
            return result

        # Check the operations in progress first, because a probe only reads and would not notice hung writes.
        self.check_not_stalled()
        link = get_link(self.location)
        if link.is_bucket and (outage := link.find_outage(MIN_REPORTED_OUTAGE_S)) is not None:
            raise outage

        probe = asyncio.create_task(run_probe())
        self._owner.running_probes.add(probe)
        probe.add_done_callback(self._owner.running_probes.discard)
        has_previous_result = self.location in self._owner.probe_results
        wait_s = min(QUICK_TIMEOUT_S, get_caller_timeout_s(_PROBE_SHARE))
        await asyncio.wait([probe], timeout=wait_s if has_previous_result else None)
        result = probe.result() if probe.done() else self._owner.probe_results[self.location]

        is_known = bool(self.expected_protection.id)
        if isinstance(result, RepositoryMissing) and is_known and not probe.done():
            # "Missing" is the previous probe's result, and the repository may have been created or mounted since.
            # Report a stall instead, because that error's advice to run `repository init` would be dangerous.
            raise RepositoryStalled(repository=self.location, seconds=f"{wait_s:g}")
        if isinstance(result, QuiesceError):
            raise result
        return result

    def _inspect_repository(self) -> _Inspection:
        """Return the actual protection and the recovery kit receipts (blocking), without comparing them to anything."""
        repository = self._open(ANY_PROTECTION)
        certificate = get_process_certificate()
        trusted_certificates = read_file(certificate.authorities.path) if certificate else b""
        return _Inspection(repository.protection, check_receipts(repository, self.location, trusted_certificates))

    async def accept(self, actual: Protection) -> None:
        """Record the repository that is currently at this address as the expected one.

        Raises:
            RepositoryChanged: the repository's protection differs from `actual`.
            LockPeriodTooShort: the coordinator's configuration requires longer locks.
            RepositoryUnusable: the coordinator cannot open it.
        """
        self._check_min_lock_days(actual)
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
    ) -> int:
        """Publish a snapshot: add the coordinator's fields to the worker's draft manifest, and write the manifest.

        Args:
            draft: the encoded manifest from the snapshot worker.
            epoch: the epoch of the backup's lease, which the draft must match.
            impact: information about the backup job, which is stored in the manifest as it is.
            replica_content_ids: the content id that each replica reported, by node id.
            origin: the snapshot's request, time and lineage.
            on_progress: called from another thread after each repository operation.

        Returns:
            The bytes that the backup has uploaded, including the manifest.

        Raises:
            LeaseLost: the draft was made under a different lease epoch.
            SnapshotExists, SnapshotObjectGone, RepositoryFull, RepositoryUnusable: the manifest was not written.
        """
        policies = await self._try_load_policies()
        expected = self.expected_protection
        repositories = self._known.to_manifest_documents()

        def write_manifest() -> int:
            """Add the fields that only the coordinator knows to the draft manifest, and publish it.

            A draft that was made under another drain lease (epoch) is refused. The snapshot is dated by the wall
            clock if `taken_ms` is known, because the Raft log's time stays ahead after a clock error. The log time is
            stored separately, because it links the snapshot to the archive.
            """
            manifest = msgspec.structs.replace(decode_draft(draft), **origin.manifest_fields)
            position = manifest.log_position
            if position.epoch != epoch:
                raise LeaseLost(epoch=position.epoch)

            content_ids = {str(node): content_id for node, content_id in replica_content_ids.items()}
            repository = self._open(expected, on_progress=on_progress)
            manifest = msgspec.structs.replace(
                manifest,
                repositories=repositories,
                log_position=msgspec.structs.replace(position, time_ms=origin.taken_ms or position.time_ms),
                checkpoint_log_time_ms=position.time_ms,
                impact=dict(impact),
                replica_content_ids=content_ids or None,
                policies=policies,
                authority_fingerprints=self._owner.list_authority_fingerprints(),
            )
            manifest = add_manifest_to_uploads(manifest)
            repository.publish_manifest(manifest, on_locked=on_progress)
            return manifest.totals.bytes_uploaded

        return await self.run_blocking(write_manifest)

    async def _try_load_policies(self) -> list[PolicyDocument] | None:
        if self._owner.load_policies is None:
            return None
        try:
            return await self._owner.load_policies()
        except QuiesceError as error:
            # A snapshot without the policies is better than none.
            log.warning("publishing the snapshot without policies", error=error.message())
            return None

    async def withdraw_snapshot(self, snapshot_id: str, reason: str) -> bool:
        """Make sure that a snapshot will never be published. Return False if it was already published.

        Raises:
            RepositoryFull, RepositoryUnusable: it is unknown whether the snapshot is published.
        """
        expected = self.expected_protection
        return await self.run_blocking(lambda: self._open(expected).withdraw_snapshot(snapshot_id, reason))

    async def list_snapshots(self) -> list[snapshots_pb2.SnapshotSummary]:
        """Return all snapshots: first the ones with a damaged manifest, then the rest from oldest to newest."""

        def warn_damaged_drill(damage: DamagedObject) -> None:
            log.warning("could not read a restore drill record", error=damage.message())

        return await self.run(lambda repository: summarise_all_snapshots(repository, warn_damaged_drill))

    async def find_manifest(
        self, snapshot_id: str, source_cluster: str = "", lineage: Lineage | None = None
    ) -> Manifest:
        """Return the manifest of a snapshot; see `find_snapshot`."""
        return await self.run(lambda repository: find_snapshot(repository, snapshot_id, source_cluster, lineage))

    async def find_snapshot_id(
        self,
        name: str,
        source_cluster: str = "",
        lineage: Lineage | None = None,
        *,
        is_visible: SnapshotFilter = accept_any_snapshot,
        missing_ids: Collection[str] = (),
    ) -> str:
        """Return the full id of a snapshot; see `find_snapshot_id`. The repository is opened only if necessary."""
        if is_generated_snapshot_id(name) and not source_cluster:
            return name
        return await self.run(
            lambda repository: find_snapshot_id(
                repository, name, source_cluster, lineage, is_visible=is_visible, missing_ids=missing_ids
            )
        )

    async def has_archive(self, cluster_id: str) -> bool:
        """Return whether the repository may contain change files for a cluster."""
        return cluster_id in await self.run(list_archived_timelines)

    async def read_protection(self) -> RepositoryProtection:
        """Verify and return the repository's protection. A node that restores from it must find the same values."""
        return await self.run(lambda repository: repository.protection.to_message())

    async def put_drill_record(self, record: DrillRecord) -> None:
        """Store the result of a restore drill next to its snapshot.

        Raises:
            RepositoryFull, RepositoryUnusable: the record was not written.
        """
        await self.run(lambda repository: put_drill_record(repository, record))

    async def verify_snapshot(self, snapshot_id: str, on_progress: Callable[[VerifyProgress], None]) -> None:
        """Check every object of a snapshot. `on_progress` runs in the worker thread.

        Raises:
            DamagedObject: the first damaged object.
        """
        await self._known.refresh()
        expected = self.expected_protection

        def pin_and_verify() -> None:
            repository = self._open(expected)
            manifest = find_snapshot(repository, snapshot_id)
            with pin_while_reading(
                repository, manifest.snapshot_id, "it is being checked", on_pin_failure=_warn_unpinned
            ):
                check_repository(repository, Depth.RECORDS, [manifest], on_page=on_progress)

        # The caller sees what the verification is waiting for, and an outage must not discard hours of work.
        await self.run_blocking(pin_and_verify, timeout_s=math.inf)

    @contextlib.asynccontextmanager
    async def pin_temporarily(self, snapshot_id: str, reason: str) -> AsyncIterator[None]:
        """Pin a snapshot for the duration of the `async with` block, so that it cannot be deleted.

        The pin is acquired and released in threads that cannot be cancelled. `lock` and `released` ensure that no
        pin is left behind if the release overtakes a slow acquisition.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: the snapshot cannot be pinned.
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
            except RepositoryBusy, RepositoryStalled:
                # Bypass the thread limit, so that other slow calls cannot prevent the release.
                start_in_thread(release_pin)


def _read_windows(handles: Iterable[RepositoryHandle]) -> list[RecoveryWindow]:
    """Read the repositories that respond (blocking). A lost one must not prevent a recovery from another."""
    with limit_retries(QUICK_TIMEOUT_S):
        copies, _ = open_copies({handle.name: handle.open for handle in handles}, required_name="")
    return [copy.window for copy in copies]


def decode_draft(draft: bytes) -> Manifest:
    """Decode a snapshot worker's draft manifest. Raises QuiesceError if it is malformed."""
    try:
        return decode_manifest(draft)
    except MalformedObject as error:
        raise QuiesceError(detail=f"the worker sent an invalid manifest: {error}") from error


def _warn_unpinned(error: QuiesceError) -> None:
    log.warning("could not pin the snapshot; reading it without a pin", error=error.message())


def resolve_repository(repository: str, repositories: Mapping[str, str]) -> str:
    """Resolve a repository name from a request or a policy to its configured address.

    Only configured repositories are accepted, so a caller cannot make the coordinator or a node open an arbitrary
    location.

    Args:
        repository: the name, or empty for the default repository. A configured address is accepted too, because
            responses and the policies in old snapshots contain addresses.
        repositories: the configured addresses by name.

    Raises:
        UnknownRepository: the repository is not configured.
    """
    name = repository or DEFAULT_REPOSITORY
    if name in repositories:
        return repositories[name]
    # Addresses that users copy from error messages include the profile.
    address = strip_profile(name) if is_bucket_address(name) else name
    if address in repositories.values():
        return address
    raise UnknownRepository(repository=name, known=", ".join(repositories) or "none")


def require_snapshot_id(snapshot_id: str) -> str:
    """Return `snapshot_id`, or raise InvalidRequest if it is empty."""
    if not snapshot_id:
        raise InvalidRequest(detail="the snapshot id is missing; use `latest` for the newest snapshot")
    return snapshot_id
