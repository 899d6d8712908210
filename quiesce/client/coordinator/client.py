"""The asynchronous client of the coordinators."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Self

from quiesce.client.connections import split_addresses
from quiesce.client.coordinator.calls import CoordinatorDispatcher
from quiesce.client.coordinator.recoveries import AsyncRecoveries
from quiesce.client.coordinator.services import (
    AsyncBackups,
    AsyncDrills,
    AsyncOrientDbFiles,
    AsyncPolicies,
    AsyncRetention,
    AsyncSnapshots,
    AsyncStandby,
)
from quiesce.client.coordinator.snapshot_records import AsyncSnapshotRecords
from quiesce.rpc.credentials import TokenSource, resolve_credentials


class AsyncCoordinator:
    """The client of one or several coordinators. It connects on first use, and finds the one that leads.

    Each service is an attribute: `backups`, `snapshots`, `snapshot_records`, `policies`, `retention`, `drills`,
    `recoveries`, `standby` and `orientdb_files`. They share one connection.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool = False,
        timeout_s: float | None = None,
        idle_s: float | None = None,
        repository_wait_s: float = 0.0,
    ) -> None:
        """Create a client.

        Args:
            addresses: `host:port` of each coordinator, as a list or separated by commas.
            ca: the file with the certificate of the cluster's authority, for TLS. AsyncClient describes the defaults.
            token: the token of a user, or a function that returns the current one.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout_s: seconds for a call (default: 10; 60 for `snapshots` and `retention`; 120 for `snapshot_records`).
            idle_s: the maximum seconds between two answers of a stream (default: 180; 700 for `orientdb_files`).
            repository_wait_s: for how many seconds a call is repeated while its repository is not available. A warning
                is logged meanwhile. By default, the call raises RepositoryUnreachable. Jobs always wait.

        Raises:
            SecretWithoutTls, PlainTextRefused, FileUnusable: as for AsyncClient.
        """
        addresses = split_addresses(addresses)
        credentials = resolve_credentials(",".join(addresses), ca=ca, token=token, insecure=insecure)
        self._dispatcher = CoordinatorDispatcher(addresses, credentials, repository_wait_s)
        self.backups = AsyncBackups(self._dispatcher, timeout_s, idle_s)
        self.snapshots = AsyncSnapshots(self._dispatcher, timeout_s, idle_s)
        self.snapshot_records = AsyncSnapshotRecords(self._dispatcher, timeout_s, idle_s)
        self.policies = AsyncPolicies(self._dispatcher, timeout_s, idle_s)
        self.retention = AsyncRetention(self._dispatcher, timeout_s, idle_s)
        self.drills = AsyncDrills(self._dispatcher, timeout_s, idle_s)
        self.recoveries = AsyncRecoveries(self._dispatcher, timeout_s, idle_s)
        self.standby = AsyncStandby(self._dispatcher, timeout_s, idle_s)
        self.orientdb_files = AsyncOrientDbFiles(self._dispatcher, timeout_s, idle_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel running calls and close the connections."""
        await self._dispatcher.connections.close()
