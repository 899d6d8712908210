"""The coordinator's access to repositories. Each call runs in its own thread, because file systems may hang."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import msgspec
import structlog

from coordinator.known_repositories import KnownRepositories
from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    LeaseLost,
    QuiesceError,
    RepositoryBusy,
    RepositoryMissing,
    RepositoryUnusable,
    UnknownRepository,
)
from quiesce.paths import DEFAULT_REPOSITORY, repository_place, shared_repository
from quiesce.repository import Repository, VerifyStep, open_repository, verify_snapshot
from quiesce.repository.protection import (
    ANY_PROTECTION,
    Protection,
    check_protection,
    init_command,
    missing_repository,
    needs_encryption,
)
from quiesce.repository.removal import held
from quiesce.repository.summary import DrillRecord, put_drill, summarise, summarise_all
from quiesce.snapshot import Manifest, decode_manifest
from quiesce.snapshot.containers import MalformedObject
from quiesce.snapshot.manifest import PolicyDocument
from quiesce.v1 import snapshot_pb2
from quiesce.v1.node_pb2 import RepositoryProtection

log = structlog.get_logger()

# A file system that hangs must not block an unlimited number of threads.
LIMIT = 16
_RETRY_MS = 1_000
# An answer that is only a warning is not worth a longer wait.
_LOOK_S = 5.0
# `quiesce doctor` waits five seconds for the status of all repositories.
_STATUS_S = 3.0


class BackgroundThreads:
    """Runs each call that may hang in its own thread. These threads do not keep the process from ending."""

    def __init__(self, limit: int = LIMIT) -> None:
        self._limit = limit
        self._running = 0

    async def run(self, repository: str, call: Callable[[], Result]) -> Result:
        """Return the result of `call`. A cancellation stops the waiting, but not the call.

        Raises:
            RepositoryBusy: too many earlier calls are still running.
        """
        if self._running >= self._limit:
            raise RepositoryBusy(repository=repository, running=self._running, retry_ms=_RETRY_MS)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()

        def finish(result: Result | None, error: BaseException | None) -> None:
            self._running -= 1
            if future.done():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)  # type: ignore[arg-type]

        def work() -> None:
            result, error = None, None
            try:
                result = call()
            except BaseException as raised:  # noqa: BLE001 — `run` raises it again
                error = raised
            if not loop.is_closed():
                loop.call_soon_threadsafe(finish, result, error)

        self._running += 1
        threading.Thread(target=work, name="background", daemon=True).start()
        return await future


class RepositoryThreads(BackgroundThreads):
    """Threads for calls to repositories. They open only the repositories that the cluster remembers."""

    def __init__(self, known: KnownRepositories) -> None:
        super().__init__()
        self.known = known

    async def use(self, location: str, call: Callable[[Repository], Result]) -> Result:
        """Call `call` with the repository at a location, and return its result.

        Raises:
            RepositoryChanged: it is not the repository that the cluster remembers.
            RepositoryBusy: as in `run`.
        """
        await self.known.refresh()
        expected = self.known.expected(location)
        return await self.run(location, lambda: call(_open(location, expected)))


Result = TypeVar("Result")


class SnapshotOrigin(NamedTuple):
    """What the coordinator adds to the draft of a manifest: who started the backup, and when the snapshot was taken."""

    policy: str = ""
    manual_run: bool = False
    # Calendar time in Unix milliseconds; 0: unknown. The draft has log time, which stays ahead after wrong clocks.
    taken_ms: int = 0
    # The fields of the manifest that say to which history it belongs.
    history: Mapping[str, object] = {}


class Repositories:
    """The snapshots in repositories.

    Args:
        threads: runs calls to repositories, except for those that a running backup makes.
        policies: returns the cluster's policies, which become part of the manifests.
    """

    def __init__(
        self, threads: RepositoryThreads, policies: Callable[[], Awaitable[list[PolicyDocument]]] | None = None
    ) -> None:
        self._threads = threads
        self.known = threads.known
        # Many slow calls of clients must not make a backup fail. So backups have threads of their own.
        self._backup_threads = BackgroundThreads()
        self._policies = policies
        # A configuration may have more repositories than there are threads.
        self._status_slots = asyncio.Semaphore(LIMIT // 2)
        # Called after an administrator has accepted a repository.
        self.on_accepted: Callable[[], None] = lambda: None

    async def check_writable(self, location: str, *, create: bool = True) -> None:
        """Check that a repository is the known one and is writable. The cluster remembers a new repository.

        With `create`, a missing repository is created, with at least the protection that the cluster expects there.

        Raises:
            RepositoryMissing: it does not exist, and `create` is not set or it must be encrypted.
            RepositoryChanged, RepositoryNotEncrypted: it lacks the expected protection.
            RepositoryUnusable, RepositoryFull: it is not writable.
        """
        await self.known.load()
        expected = self.known.expected(location)

        def check() -> tuple[Protection, bool]:
            try:
                repository, created = _open(location, expected), False
            except RepositoryMissing:
                if not create or (expected.id and expected.encrypted):
                    raise lost_repository(location, expected) from None
                repository, created = _open(location, expected._replace(id=""), create=True), True
            repository.objects.check_writable()
            return repository.protection, created

        actual, created = await self._backup_threads.run(location, check)
        await self.known.remember(location, actual, replace=created)

    async def status(self, name: str, location: str, sources: Sequence[str] = ()) -> snapshot_pb2.RepositoryStatus:
        """Return the expected and the actual protection of a repository, and the error if it is refused.

        `sources` are the repositories whose copies it gets. If it is missing, the remedy has their locks.
        """
        expected = self.known.expected(location)
        status = snapshot_pb2.RepositoryStatus(name=name, address=location, expected=expected.to_message())
        try:
            try:
                async with self._status_slots, asyncio.timeout(_STATUS_S):
                    actual = await self._threads.run(location, lambda: _open(location, ANY_PROTECTION).protection)
            except TimeoutError:
                detail = f"it did not answer within {_STATUS_S:g} s"
                raise RepositoryUnusable(repository=location, detail=detail) from None
            except RepositoryMissing:
                if expected.id:
                    raise lost_repository(location, expected) from None
                place = repository_place(location)
                status.expected.encrypted |= needs_encryption(place)
                lock_days = max(self.known.expected(address).lock_days for address in (location, *sources))
                raise missing_repository(place, expected._replace(lock_days=lock_days)) from None
            status.actual.CopyFrom(actual.to_message())
            check_protection(repository_place(location), actual, expected)
        except QuiesceError as error:
            status.error_reason = error.reason()
            status.error_fields.update(error.fields)
        return status

    async def accept(self, location: str, actual: Protection) -> None:
        """Make the cluster remember the repository that is at an address now.

        Raises:
            RepositoryChanged: its protection is not `actual`.
            RepositoryUnusable: the coordinator cannot open it.
        """
        await self._threads.run(location, lambda: _open(location, actual))
        await self.known.remember(location, actual, accept=True)
        self.on_accepted()

    async def publish(
        self,
        location: str,
        draft: bytes,
        epoch: int,
        impact: Mapping[str, Any],
        replica_content_ids: Mapping[int, str],
        origin: SnapshotOrigin = SnapshotOrigin(),  # noqa: B008 - it is immutable
    ) -> None:
        """Complete a worker's draft, and write the manifest to the repository.

        Raises:
            LeaseLost: the draft was made under another epoch.
            SnapshotExists, SnapshotObjectGone, RepositoryFull, RepositoryUnusable: the manifest was not written.
        """
        policies = await self._known_policies()
        expected, repositories = self.known.expected(location), self.known.for_restored_cluster()

        def publish() -> None:
            manifest = msgspec.structs.replace(drafted(draft), **origin.history)
            if manifest.log_position.epoch != epoch:
                raise LeaseLost(epoch=manifest.log_position.epoch)
            position = manifest.log_position
            said = {str(node): content_id for node, content_id in replica_content_ids.items()}
            manifest = msgspec.structs.replace(manifest, repositories=repositories)
            _open(location, expected).publish_manifest(
                msgspec.structs.replace(
                    manifest,
                    log_position=msgspec.structs.replace(position, time_ms=origin.taken_ms or position.time_ms),
                    impact=dict(impact),
                    replica_content_ids=said or None,
                    policy=origin.policy,
                    manual_run=origin.manual_run,
                    policies=policies,
                )
            )

        await self._backup_threads.run(location, publish)

    async def _known_policies(self) -> list[PolicyDocument] | None:
        if self._policies is None:
            return None
        try:
            return await self._policies()
        except QuiesceError as error:
            # A snapshot without the policies is better than none.
            log.warning("the snapshot is published without the policies", error=error.message())
            return None

    async def withdraw(self, location: str, snapshot_id: str, why: str) -> bool:
        """Make sure that a snapshot will never be published. Return False if it is published already.

        Raises:
            RepositoryFull, RepositoryUnusable: it is unknown whether the snapshot is published.
        """
        expected = self.known.expected(location)
        return await self._backup_threads.run(location, lambda: _open(location, expected).withdraw(snapshot_id, why))

    async def list(self, location: str) -> list[snapshot_pb2.SnapshotSummary]:
        """Return the snapshots, oldest first. Those with a damaged manifest come before them."""

        def warn(damage: DamagedObject) -> None:
            log.warning("the record of a restore drill cannot be read", error=damage.message())

        return await self._threads.use(location, lambda repository: summarise_all(repository, warn))

    async def show(self, location: str, snapshot_id: str, cluster_id: str = "") -> snapshot_pb2.SnapshotDetails:
        """Return a snapshot with its manifest; see `Repository.find`."""

        def show(repository: Repository) -> snapshot_pb2.SnapshotDetails:
            found = repository.find(snapshot_id, cluster_id).snapshot_id
            manifest, data = repository.read_manifest_bytes(found)
            [summary] = summarise(repository, [manifest])
            return snapshot_pb2.SnapshotDetails(summary=summary, manifest=data)

        return await self._threads.use(location, show)

    async def manifest(self, location: str, snapshot_id: str) -> Manifest:
        """Return the manifest of a snapshot; see `Repository.find`."""
        return await self._threads.use(location, lambda repository: repository.find(snapshot_id))

    async def protection(self, location: str) -> RepositoryProtection:
        """Check a repository, and return its protection. A node that restores from it must find the same."""
        return await self._threads.use(location, lambda repository: repository.protection.to_message())

    async def lock_days(self, location: str) -> int:
        """Return for how many days a repository locks its snapshots. 0: for none, or it cannot be read now."""
        try:
            async with asyncio.timeout(_LOOK_S):
                return await self._threads.use(location, lambda there: there.locking.days if there.locking else 0)
        except (QuiesceError, TimeoutError):
            return 0

    async def put_drill(self, location: str, record: DrillRecord) -> None:
        """Store the record of a drill beside its snapshot.

        Raises:
            RepositoryFull, RepositoryUnusable: it was not written.
        """
        await self._threads.use(location, lambda repository: put_drill(repository, record))

    async def verify(self, location: str, snapshot_id: str, progress: Callable[[VerifyStep], None]) -> None:
        """Check every object of a snapshot. `progress` is called on the working thread, and may raise an error to stop.

        Raises:
            DamagedObject: the first damaged object.
        """

        def verify(repository: Repository) -> None:
            found = repository.find(snapshot_id).snapshot_id
            with held(repository, found, "it is being checked", unprotected=_unprotected):
                verify_snapshot(repository, found, progress)

        await self._threads.use(location, verify)

    @contextlib.asynccontextmanager
    async def held(self, location: str, snapshot_id: str, reason: str) -> AsyncIterator[None]:
        """Protect a snapshot from removal while the block runs.

        Raises:
            UnknownSnapshot, SnapshotBeingRemoved: it cannot be protected.
        """
        pin = contextlib.ExitStack()
        entering = asyncio.ensure_future(
            self._threads.use(
                location,
                lambda repository: pin.enter_context(held(repository, snapshot_id, reason, unprotected=_unprotected)),
            )
        )
        try:
            await asyncio.shield(entering)
        except asyncio.CancelledError:
            # The thread will still create the pin, so remove it afterwards.
            entering.add_done_callback(lambda _: threading.Thread(target=pin.close, daemon=True).start())
            raise
        try:
            yield
        finally:
            try:
                await self._threads.run(location, pin.close)
            except RepositoryBusy:
                # The pin must not stay because of other calls.
                threading.Thread(target=pin.close, daemon=True).start()


def drafted(draft: bytes) -> Manifest:
    """Return the manifest in a worker's draft. Raises QuiesceError if the draft is malformed."""
    try:
        return decode_manifest(draft)
    except MalformedObject as error:
        raise QuiesceError(detail=f"the worker sent an invalid manifest: {error}") from error


def lost_repository(location: str, expected: Protection) -> RepositoryMissing:
    """Return the error for a missing repository that the cluster has used. Its remedy keeps the protection."""
    detail = (
        "this cluster has used a repository there. If a file system is not mounted, mount it. To begin a new "
        f"repository, run `{init_command(repository_place(location), expected)}`, and then "
        f"`quiesce repository accept {shlex.quote(location)}`"
    )
    if expected.id and expected.lock_days:
        detail += ". Its locked snapshots can still be read with `--as-of` and a time before the loss"
    return RepositoryMissing(repository=location, detail=detail)


def _open(location: str, expected: Protection, *, create: bool = False) -> Repository:
    """Open a repository. Raises UnsupportedAddress if its address has another meaning on other machines."""
    return open_repository(shared_repository(location), create=create, expected=expected)


def _unprotected(error: QuiesceError) -> None:
    log.warning("a snapshot is read without a pin", error=error.message())


def locate(repository: str, repositories: Mapping[str, str]) -> str:
    """Return the address of a repository that a request or a policy names.

    Callers cannot make this process, or a node, open another place than those in the configuration.

    Args:
        repository: the name. Empty: the default repository. The address of a repository also counts as its name,
            because answers contain it, and so do the policies of older versions.
        repositories: the addresses in the configuration, by name.

    Raises:
        UnknownRepository: the configuration does not name it.
    """
    name = repository or DEFAULT_REPOSITORY
    if name in repositories:
        return repositories[name]
    if name in repositories.values():
        return name
    raise UnknownRepository(repository=name, known=", ".join(repositories) or "none")


def named(snapshot_id: str) -> str:
    """Return the snapshot id in a request. Raises InvalidRequest if it is empty."""
    if not snapshot_id:
        raise InvalidRequest(detail="the snapshot id is missing; use `latest` for the newest snapshot")
    return snapshot_id
