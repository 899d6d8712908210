"""The coordinator's access to repositories. Each call runs in its own thread, because file systems may hang.

Each repository has its own threads and deadlines. So a repository that hangs fails alone, as with any other error.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import threading
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import msgspec
import structlog

from coordinator.repositories.known_repositories import KnownRepositories
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LeaseLost,
    QuiesceError,
    RepositoryBusy,
    RepositoryMissing,
    RepositoryStalled,
    UnknownRepository,
)
from quiesce.rpc.tls import read_file
from quiesce.v1 import snapshot_pb2
from quiesce.v1.node_pb2 import RepositoryProtection
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_core.base.paths import DEFAULT_REPOSITORY, parse_repository_address, strip_profile
from quiesce_core.repository import Repository, VerifyProgress, verify_snapshot
from quiesce_core.repository.archive import list_archived_timelines
from quiesce_core.repository.protection import (
    ANY_PROTECTION,
    Protection,
    build_missing_repository_error,
    check_protection,
    format_init_command,
    needs_encryption,
)
from quiesce_core.repository.recovery_kit import check_receipts
from quiesce_core.repository.removal import pin_while_reading
from quiesce_core.repository.summary import (
    DrillRecord,
    measure_stored_bytes,
    put_drill_record,
    summarise_all_snapshots,
    summarise_snapshots,
)
from quiesce_core.repository.targets import find_snapshot, resolve_target
from quiesce_core.repository.window import compute_window
from quiesce_core.server.daemon_certificate import get_process_certificate
from quiesce_core.server.shares import PRINCIPAL, AdmissionController
from quiesce_core.snapshot import Manifest, decode_manifest
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import PolicyDocument

log = structlog.get_logger()

# A file system that hangs must not block an unlimited number of threads.
MAX_THREADS = 16
_RETRY_MS = 1_000
_STALL_POLL_S = 1.0
# A repository that takes longer to open counts as stalled. The first step of a backup has the same limit.
_PROBE_TIMEOUT_S = 15.0
# After this time, a caller gets the result of the previous probe. The health monitor waits six seconds.
_PROBE_WAIT_S = 3.0
# An answer that is only a warning is not worth a longer wait. Clients wait ten seconds for the whole call.
_LOCK_DAYS_TIMEOUT_S = 6.0
_MEASURE_TIMEOUT_S = 10.0


class _ThreadCancelled(Exception):
    """Another coordinator leads now, or this one ends. Raised in the thread that copies or scrubs."""


@contextlib.contextmanager
def stop_on_exit() -> Iterator[Callable[[int, int], None]]:
    """Yield a callback for the progress of a thread. After the block, it ends the thread with _ThreadCancelled."""
    stopped = threading.Event()

    def check_stopped(_done: int, _total: int) -> None:
        if stopped.is_set():
            raise _ThreadCancelled

    try:
        yield check_stopped
    finally:
        stopped.set()


class BackgroundThreads:
    """Runs each call that may hang in its own thread. These threads do not keep the process from ending."""

    def __init__(self, limit: int = MAX_THREADS) -> None:
        self.slots = AdmissionController("").create_pool("threads", limit)

    async def run(self, repository: str, call: Callable[[], Result]) -> Result:
        """Return the result of `call`. A cancellation stops the waiting, but not the call.

        Raises:
            RepositoryBusy: too many earlier calls are still running.
        """
        if (slot := self.slots.try_acquire(PRINCIPAL.get())) is None:
            raise RepositoryBusy(repository=repository, running=self.slots.used, retry_ms=_RETRY_MS)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()

        def resolve_future(result: Result | None, error: BaseException | None) -> None:
            slot.release()
            if future.done():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)  # type: ignore[arg-type]

        def run_call() -> None:
            result, error = None, None
            try:
                result = call()
            except BaseException as raised:  # noqa: BLE001 — `run` raises it again
                error = raised
            if not loop.is_closed():
                loop.call_soon_threadsafe(resolve_future, result, error)

        threading.Thread(target=run_call, name="background", daemon=True).start()
        return await future


class RepositoryThreads:
    """`MAX_THREADS` threads for each repository. They open only the repositories that the cluster remembers."""

    def __init__(self, known_repositories: KnownRepositories) -> None:
        self.known_repositories = known_repositories
        self._stalls = known_repositories.stalls
        self._threads = defaultdict[str, BackgroundThreads](BackgroundThreads)

    async def run(self, location: str, call: Callable[[], Result], *, source: str = "") -> Result:
        """Return the result of a call that uses the repository at `location`, and perhaps reads the one at `source`.

        Raises:
            RepositoryStalled: a repository hangs. The call continues if the repository answers again.
            RepositoryBusy: too many earlier calls to this repository are still running.
        """
        started_s, suspects = time.monotonic(), list[str]()
        task = asyncio.ensure_future(self._threads[location].run(location, call))
        try:
            while not (await asyncio.wait([task], timeout=min(_STALL_POLL_S, self._stalls.timeout_s)))[0]:
                # Older operations do not count: they may hang for ever on a mount that was replaced.
                stalled = [address for address in (location, source) if self._stalls.is_stalled(address, started_s)]
                # Look twice, because all deadlines have passed after this process was suspended.
                if stalled and stalled == suspects:
                    raise RepositoryStalled(repository=stalled[0], seconds=f"{self._stalls.timeout_s:g}")
                suspects = stalled
            if isinstance(task.exception(), RepositoryBusy):
                self.check_not_stalled(location)
            return task.result()
        finally:
            task.cancel()

    def check_not_stalled(self, location: str) -> None:
        """Raise RepositoryStalled if any operation on a repository has passed its deadline, and still runs."""
        if self._stalls.is_stalled(location):
            raise RepositoryStalled(repository=location, seconds=f"{self._stalls.timeout_s:g}")

    async def run_with_repository(
        self,
        location: str,
        call: Callable[[Repository], Result],
        *,
        source: str = "",
        on_progress: Callable[[], None] = lambda: None,
    ) -> Result:
        """Call `call` with the repository at a location, and return its result.

        Raises:
            RepositoryChanged: it is not the repository that the cluster remembers.
            RepositoryStalled, RepositoryBusy: as in `run`.
        """
        await self.known_repositories.refresh()
        expected = self.known_repositories.get_expected_protection(location)
        return await self.run(
            location,
            lambda: call(self.known_repositories.open_repository(location, expected, on_progress=on_progress)),
            source=source,
        )


Result = TypeVar("Result")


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
    kits: snapshot_pb2.KitReceipts


class Repositories:
    """The snapshots in repositories.

    Args:
        threads: runs calls to repositories, except for those that a running backup makes.
        load_policies: returns the cluster's policies, which become part of the manifests.
    """

    def __init__(
        self,
        threads: RepositoryThreads,
        load_policies: Callable[[], Awaitable[list[PolicyDocument]]] | None = None,
    ) -> None:
        self._threads = threads
        self.known_repositories = threads.known_repositories
        self._open_repository = threads.known_repositories.open_repository
        # Many slow calls of clients must not make a backup fail. So backups have threads of their own.
        self._backup_threads = RepositoryThreads(self.known_repositories)
        self._load_policies = load_policies
        # Monitors ask all the time. If a repository hangs, their calls must not take its other threads.
        self._status_threads = RepositoryThreads(self.known_repositories)
        self._running_probes: set[asyncio.Task[_Inspection | QuiesceError]] = set()
        # By location: the result of the probe that has ended last.
        self._probe_results: dict[str, _Inspection | QuiesceError] = {}
        # Called after an administrator has accepted a repository.
        self.on_accepted: Callable[[], None] = lambda: None
        # Returns the certificate authorities that the cluster trusts, for the manifests.
        self.list_authority_fingerprints: Callable[[], list[str]] = list

    async def check_writable(self, location: str, *, create: bool = True) -> None:
        """Check that a repository is the known one and is writable. The cluster remembers a new repository.

        With `create`, a missing repository is created, with at least the protection that the cluster expects there.

        Raises:
            RepositoryMissing: it does not exist, and `create` is not set or it must be encrypted.
            RepositoryChanged, RepositoryNotEncrypted: it lacks the expected protection.
            RepositoryUnusable, RepositoryFull: it is not writable.
        """
        await self.known_repositories.load()
        expected = self.known_repositories.get_expected_protection(location)

        def open_and_check() -> tuple[Protection, bool]:
            try:
                repository, created = self._open_repository(location, expected), False
            except RepositoryMissing:
                if not create or (expected.id and expected.encrypted):
                    raise build_lost_repository_error(self.known_repositories.add_profile(location), expected) from None
                repository, created = self._open_repository(location, expected._replace(id=""), create=True), True
            repository.objects.check_writable()
            return repository.protection, created

        actual, created = await self._backup_threads.run(location, open_and_check)
        await self.known_repositories.store_protection(location, actual, replace=created)

    async def find_stall(self, location: str) -> RepositoryStalled | None:
        """Open a repository, and return the error if it hangs. Other errors count as an answer."""
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                with contextlib.suppress(QuiesceError):
                    await self._threads.run(location, lambda: self._open_repository(location, ANY_PROTECTION))
        except TimeoutError:
            return RepositoryStalled(repository=location, seconds=f"{_PROBE_TIMEOUT_S:g}")
        return None

    async def get_status(self, name: str, location: str, sources: Sequence[str] = ()) -> snapshot_pb2.RepositoryStatus:
        """Return the expected and the actual protection of a repository, and the error if it is refused.

        `sources` are the repositories whose copies it gets. If it is missing, the remedy has their locks.
        """
        expected = self.known_repositories.get_expected_protection(location)
        status = snapshot_pb2.RepositoryStatus(name=name, address=location, expected=expected.to_message())
        status.address_with_profile = self.known_repositories.add_profile(location)
        try:
            try:
                actual, kits = await self._probe_repository(location)
            except RepositoryMissing:
                if expected.id:
                    raise build_lost_repository_error(self.known_repositories.add_profile(location), expected) from None
                repository_address = parse_repository_address(self.known_repositories.add_profile(location))
                status.expected.encrypted |= needs_encryption(repository_address)
                lock_days = max(
                    self.known_repositories.get_expected_protection(address).lock_days
                    for address in (location, *sources)
                )
                raise build_missing_repository_error(
                    repository_address, expected._replace(lock_days=lock_days)
                ) from None
            status.actual.CopyFrom(actual.to_message())
            status.kits.CopyFrom(kits)
            check_protection(parse_repository_address(location), actual, expected)
        except QuiesceError as error:
            status.error_reason = error.reason()
            status.error_fields.update(error.fields)
        return status

    async def add_stored_bytes(self, status: snapshot_pb2.RepositoryStatus) -> None:
        """Set the size in the status of a repository, unless the listing fails or takes too long."""
        with contextlib.suppress(TimeoutError, QuiesceError):
            async with asyncio.timeout(_MEASURE_TIMEOUT_S):
                status.stored_bytes = await self._threads.run_with_repository(status.address, measure_stored_bytes)

    async def _probe_repository(self, location: str) -> _Inspection:
        """Inspect a repository. If that is slow, it continues, and the previous result counts meanwhile.

        So a distant repository or a busy machine causes no alarm, and a repository that hangs delays no answer.

        Raises:
            RepositoryStalled, and the errors of opening a repository.
        """

        async def run_probe() -> _Inspection | QuiesceError:
            result: _Inspection | QuiesceError
            try:
                async with asyncio.timeout(_PROBE_TIMEOUT_S):
                    result = await self._status_threads.run(location, lambda: self._inspect_repository(location))
            except (TimeoutError, RepositoryBusy):
                result = RepositoryStalled(repository=location, seconds=f"{_PROBE_TIMEOUT_S:g}")
            except QuiesceError as error:
                result = error
            self._probe_results[location] = result
            return result

        # Reads may work while writes hang.
        self._status_threads.check_not_stalled(location)
        probe = asyncio.create_task(run_probe())
        self._running_probes.add(probe)
        probe.add_done_callback(self._running_probes.discard)
        await asyncio.wait([probe], timeout=_PROBE_WAIT_S if location in self._probe_results else None)
        result = probe.result() if probe.done() else self._probe_results[location]
        is_known = bool(self.known_repositories.get_expected_protection(location).id)
        if isinstance(result, RepositoryMissing) and is_known and not probe.done():
            # It may have been created or mounted since that result, and then `repository init` is dangerous advice.
            raise RepositoryStalled(repository=location, seconds=f"{_PROBE_WAIT_S:g}")
        if isinstance(result, QuiesceError):
            raise result
        return result

    def _inspect_repository(self, location: str) -> _Inspection:
        repository, certificate = self._open_repository(location, ANY_PROTECTION), get_process_certificate()
        trusted_certificates = read_file(certificate.authorities.path) if certificate else b""
        return _Inspection(repository.protection, check_receipts(repository, location, trusted_certificates))

    async def accept_repository(self, location: str, actual: Protection) -> None:
        """Make the cluster remember the repository that is at an address now.

        Raises:
            RepositoryChanged: its protection is not `actual`.
            RepositoryUnusable: the coordinator cannot open it.
        """
        await self._threads.run(location, lambda: self._open_repository(location, actual))
        await self.known_repositories.store_protection(location, actual, accept=True)
        self.on_accepted()

    async def publish_snapshot(
        self,
        location: str,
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
        expected = self.known_repositories.get_expected_protection(location)
        repositories = self.known_repositories.to_manifest_documents()

        def write_manifest() -> None:
            manifest = msgspec.structs.replace(decode_draft(draft), **origin.lineage_fields)
            if manifest.log_position.epoch != epoch:
                raise LeaseLost(epoch=manifest.log_position.epoch)
            position = manifest.log_position
            content_ids = {str(node): content_id for node, content_id in replica_content_ids.items()}
            manifest = msgspec.structs.replace(manifest, repositories=repositories)
            self._open_repository(location, expected, on_progress=on_progress).publish_manifest(
                msgspec.structs.replace(
                    manifest,
                    log_position=msgspec.structs.replace(position, time_ms=origin.taken_ms or position.time_ms),
                    checkpoint_log_time_ms=position.time_ms,
                    impact=dict(impact),
                    replica_content_ids=content_ids or None,
                    policy=origin.policy,
                    manual_run=origin.manual_run,
                    policies=policies,
                    authority_fingerprints=self.list_authority_fingerprints(),
                ),
                on_locked=on_progress,
            )

        await self._backup_threads.run(location, write_manifest)

    async def _try_load_policies(self) -> list[PolicyDocument] | None:
        if self._load_policies is None:
            return None
        try:
            return await self._load_policies()
        except QuiesceError as error:
            # A snapshot without the policies is better than none.
            log.warning("the snapshot is published without the policies", error=error.message())
            return None

    async def withdraw_snapshot(self, location: str, snapshot_id: str, reason: str) -> bool:
        """Make sure that a snapshot will never be published. Return False if it is published already.

        Raises:
            RepositoryFull, RepositoryUnusable: it is unknown whether the snapshot is published.
        """
        expected = self.known_repositories.get_expected_protection(location)
        return await self._backup_threads.run(
            location, lambda: self._open_repository(location, expected).withdraw_snapshot(snapshot_id, reason)
        )

    async def list_snapshots(self, location: str) -> list[snapshot_pb2.SnapshotSummary]:
        """Return the snapshots, oldest first. Those with a damaged manifest come before them."""

        def warn_damaged_drill(damage: DamagedObject) -> None:
            log.warning("the record of a restore drill cannot be read", error=damage.message())

        return await self._threads.run_with_repository(
            location, lambda repository: summarise_all_snapshots(repository, warn_damaged_drill)
        )

    async def get_snapshot_details(
        self, location: str, snapshot_id: str, source_cluster: str = "", *, with_window: bool = False
    ) -> snapshot_pb2.SnapshotDetails:
        """Return a snapshot with its manifest; see `find_snapshot`."""

        def read_details(repository: Repository) -> snapshot_pb2.SnapshotDetails:
            resolved_id = find_snapshot(repository, snapshot_id, source_cluster).snapshot_id
            manifest, data = repository.read_manifest_bytes(resolved_id)
            [summary] = summarise_snapshots(repository, [manifest])
            end_ms = compute_window(repository).find_sole_base_end_ms(manifest) if with_window else 0
            return snapshot_pb2.SnapshotDetails(summary=summary, manifest=data, sole_base_end_ms=end_ms)

        return await self._threads.run_with_repository(location, read_details)

    async def find_manifest(
        self, location: str, snapshot_id: str, source_cluster: str = "", lineage: Lineage | None = None
    ) -> Manifest:
        """Return the manifest of a snapshot; see `find_snapshot`."""
        return await self._threads.run_with_repository(
            location, lambda repository: find_snapshot(repository, snapshot_id, source_cluster, lineage)
        )

    async def has_archive(self, location: str, cluster_id: str) -> bool:
        """Return whether a repository may have change files of a cluster."""
        return cluster_id in await self._threads.run_with_repository(location, list_archived_timelines)

    async def resolve_target(self, location: str, target: RecoveryTarget, **options: Any) -> ResolvedTarget:
        """Return what a target means. `quiesce_core.repository.targets.resolve_target` has the options and errors."""
        return await self._threads.run_with_repository(
            location, lambda repository: resolve_target(repository, target, **options)
        )

    async def read_protection(self, location: str) -> RepositoryProtection:
        """Check a repository, and return its protection. A node that restores from it must find the same."""
        return await self._threads.run_with_repository(location, lambda repository: repository.protection.to_message())

    async def read_lock_days(self, location: str) -> int:
        """Return for how many days a repository locks its snapshots; 0: for none.

        If the repository does not answer, this is the value that the cluster remembers.
        """
        try:
            async with asyncio.timeout(_LOCK_DAYS_TIMEOUT_S):
                return (await self._probe_repository(location)).protection.lock_days
        except (QuiesceError, TimeoutError):
            return self.known_repositories.get_expected_protection(location).lock_days

    async def put_drill_record(self, location: str, record: DrillRecord) -> None:
        """Store the record of a drill beside its snapshot.

        Raises:
            RepositoryFull, RepositoryUnusable: it was not written.
        """
        await self._threads.run_with_repository(location, lambda repository: put_drill_record(repository, record))

    async def verify_snapshot(
        self, location: str, snapshot_id: str, on_progress: Callable[[VerifyProgress], None]
    ) -> None:
        """Check every object of a snapshot. `on_progress` runs on the working thread, and may raise an error to stop.

        Raises:
            DamagedObject: the first damaged object.
        """

        def pin_and_verify(repository: Repository) -> None:
            resolved_id = find_snapshot(repository, snapshot_id).snapshot_id
            with pin_while_reading(repository, resolved_id, "it is being checked", on_pin_failure=_warn_unpinned):
                verify_snapshot(repository, resolved_id, on_progress)

        await self._threads.run_with_repository(location, pin_and_verify)

    @contextlib.asynccontextmanager
    async def pin_temporarily(self, location: str, snapshot_id: str, reason: str) -> AsyncIterator[None]:
        """Protect a snapshot from removal while the block runs.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: it cannot be protected.
        """
        pin, lock, released = contextlib.ExitStack(), threading.Lock(), threading.Event()

        def acquire_pin(repository: Repository) -> None:
            with lock:
                if not released.is_set():
                    pin.enter_context(pin_while_reading(repository, snapshot_id, reason, on_pin_failure=_warn_unpinned))

        def release_pin() -> None:
            released.set()
            with lock:
                pin.close()

        try:
            await self._threads.run_with_repository(location, acquire_pin)
        except BaseException:
            # After a cancellation or a stall, the other thread may still create the pin.
            threading.Thread(target=release_pin, daemon=True).start()
            raise
        try:
            yield
        finally:
            try:
                await self._threads.run(location, release_pin)
            except (RepositoryBusy, RepositoryStalled):
                # The pin must not stay because of other calls.
                threading.Thread(target=release_pin, daemon=True).start()


def decode_draft(draft: bytes) -> Manifest:
    """Return the manifest in a worker's draft. Raises QuiesceError if the draft is malformed."""
    try:
        return decode_manifest(draft)
    except MalformedObject as error:
        raise QuiesceError(detail=f"the worker sent an invalid manifest: {error}") from error


def build_lost_repository_error(location: str, expected: Protection) -> RepositoryMissing:
    """Return the error for a missing repository that the cluster has used. Its remedy keeps the protection."""
    detail = (
        "this cluster has used a repository there. If a file system is not mounted, mount it. To begin a new "
        f"repository, run `{format_init_command(parse_repository_address(location), expected)}`, and then "
        f"`quiesce repository accept {shlex.quote(location)}`"
    )
    if expected.id and expected.lock_days:
        detail += ". Its locked snapshots can still be read with `--bucket-time` and a time before the loss"
    return RepositoryMissing(repository=location, detail=detail)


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
    address = strip_profile(name) if name.startswith("s3://") else name
    if address in repositories.values():
        return address
    raise UnknownRepository(repository=name, known=", ".join(repositories) or "none")


def require_snapshot_id(snapshot_id: str) -> str:
    """Return the snapshot id in a request. Raises InvalidRequest if it is empty."""
    if not snapshot_id:
        raise InvalidRequest(detail="the snapshot id is missing; use `latest` for the newest snapshot")
    return snapshot_id
