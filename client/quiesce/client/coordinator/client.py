"""`AsyncCoordinator`, the entry point for backups, restores and the other coordinator services."""

from collections.abc import Sequence
from pathlib import Path
from typing import Self

from quiesce.client.coordinator.backups import AsyncBackups, AsyncDrills
from quiesce.client.coordinator.calls import CoordinatorDispatcher
from quiesce.client.coordinator.orientdb_files import AsyncOrientDbFiles
from quiesce.client.coordinator.policies import AsyncPolicies, AsyncRetention
from quiesce.client.coordinator.recoveries import AsyncRecoveries
from quiesce.client.coordinator.restore_points import AsyncRestorePoints
from quiesce.client.coordinator.snapshot_records import AsyncSnapshotRecords
from quiesce.client.coordinator.snapshots import AsyncSnapshots
from quiesce.client.coordinator.standby import AsyncStandby
from quiesce.client.url import DEFAULT_COORDINATOR_PORT, parse_url
from quiesce.records.arguments import Duration, to_seconds
from quiesce.rpc.credentials import TokenSource, resolve_credentials

# Long enough for another coordinator to take over, and to open a repository behind a slow link.
_DEFAULT_TIMEOUT_S = 60.0


class AsyncCoordinator:
    """A client for the coordinators of a cluster. It connects on first use and finds the leading coordinator.

    Results are dicts whose keys can also be read as attributes; `quiesce.models` lists their fields. Times are
    timezone-aware `datetime` objects. Duration arguments accept a `timedelta` or a number of seconds.

    States are strings such as `"succeeded"`, and an unset time is None. A result's `proto` is its protobuf message.

    A job continues on the coordinator if your program exits. If no coordinator can be reached for the client's timeout,
    `wait` raises FailedAfterChange, because the job continues when a coordinator returns. A dry run of a recovery
    creates no job, so it is aborted if the coordinator fails.

    Attributes:
        backups: takes backups, and lists their jobs.
        restore_points: names the current state in the archive, or waits until the latest writes are archived.
        snapshots: lists, verifies, pins, deletes and restores the snapshots that backups create.
        policies: schedules backups, with their retention rules.
        retention: previews and applies those rules.
        drills: tests that snapshots can be restored.
        recoveries: brings earlier data back into the running cluster, and undoes statements.
        snapshot_records: queries earlier data, and lists the history of changes.
        standby: switches over or fails over to a standby cluster.
        orientdb_files: imports and exports OrientDB's files.

    Example:
        >>> with Coordinator(coordinator_address) as coordinator:
        ...     coordinator.policies.get("nightly").paused
        False
    """

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool | None = None,
        verify_host: bool | None = None,
        timeout: Duration | None = None,
        repository_wait: Duration = 0,
    ) -> None:
        """Create a client.

        Args:
            url: a connection URL, such as `quiesce://db1:7100,db2:7100?ca=ca.crt`, or just the coordinator addresses.
                The default port is 7100. The URL options are `ca`, `token`, `insecure`, `verify_host` and `timeout`.
                A database name and the other client options are accepted but ignored.
            ca: the path to the cluster's CA certificate, which enables TLS. See AsyncClient for the defaults.
            token: a user's token, or a function that returns the current token.
            insecure: if `ca` is not set, connect without TLS, even to remote hosts, and ignore the default credentials.
            verify_host: verify the host name of each address, against `ca` or the system's CAs. See AsyncClient.
            timeout: the time limit for a call, including retries (default: 60 seconds). A job, an import or another
                call that reports its progress may take any time, and there it limits the time without a response.
            repository_wait: how long to keep retrying a call, with logged warnings, while its repository is
                unreachable. This time is added to `timeout`. By default, the call raises RepositoryUnreachable. Jobs
                always wait.

        Raises:
            SecretWithoutTls, PlainTextRefused, InvalidConfiguration, FileUnusable: as for AsyncClient.
        """
        parsed = parse_url(url, DEFAULT_COORDINATOR_PORT)
        addresses = parsed.addresses
        if timeout is None:
            timeout = parsed.timeout or _DEFAULT_TIMEOUT_S
        credentials = resolve_credentials(
            ",".join(addresses),
            ca=parsed.ca if ca is None else ca,
            token=parsed.token if token is None else token,
            insecure=parsed.insecure if insecure is None else insecure,
            verify_host=parsed.verify_host if verify_host is None else verify_host,
        )
        repository_wait_s = to_seconds("repository_wait", repository_wait) if repository_wait else 0.0
        self._dispatcher = CoordinatorDispatcher(
            addresses, credentials, to_seconds("timeout", timeout), repository_wait_s
        )
        self.backups = AsyncBackups(self._dispatcher)
        self.restore_points = AsyncRestorePoints(self._dispatcher)
        self.snapshots = AsyncSnapshots(self._dispatcher)
        self.snapshot_records = AsyncSnapshotRecords(self._dispatcher)
        self.policies = AsyncPolicies(self._dispatcher)
        self.retention = AsyncRetention(self._dispatcher)
        self.drills = AsyncDrills(self._dispatcher)
        self.recoveries = AsyncRecoveries(self._dispatcher)
        self.standby = AsyncStandby(self._dispatcher)
        self.orientdb_files = AsyncOrientDbFiles(self._dispatcher)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel running calls and close the connections. Later calls raise ClientClosed.

        Example:
            >>> coordinator.close()
        """
        await self._dispatcher.connections.close()
