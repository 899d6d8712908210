"""The client for switchover and failover between a primary cluster and its standby."""

import logging
from collections.abc import Callable

from quiesce import models
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.records.changes import WatchToken
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms

_log = logging.getLogger(__name__)


class AsyncStandby(ServiceClient):
    """Performs switchovers and failovers. Every call is safe to retry after an error."""

    async def expect(self, count: int = 1) -> None:
        """Set the number of standbys that are expected to report to this primary.

        Args:
            count: the number of standbys. 0 turns off the reports and the related alarms.

        Raises:
            NotAllowed: the caller does not have the required right.

        Example:
            >>> coordinator.standby.expect(0)
        """
        await self._call(rpc.Standby.Expect(count=count))

    async def demote(
        self,
        *,
        force: bool = False,
        allow_undeclared: bool = False,
        wait: Duration = 60.0,
        on_warning: Callable[[str], object] = _log.warning,
    ) -> str:
        """Start a switchover: wait for a standby to catch up, then make the primary read-only.

        Args:
            force: stop accepting writes without waiting for a standby.
            allow_undeclared: proceed even though `expect` has declared no standby. Only the repositories are checked.
            wait: how long to wait for a standby to catch up. The primary keeps accepting writes in the meantime.
            on_warning: called with a message for each standby that is not ready, or if no standby could be checked.

        Returns:
            The token to pass to `promote`. The standby uses it to verify that it has applied every write.

        Raises:
            SwitchoverNotReady: no standby caught up in time or, if none is expected, a repository is missing changes.
            RoleChangeRefused: the cluster is a standby, continuous backup is not enabled, or no standby is declared.

        Example:
            This cluster has no standby, so the example cancels the switchover:

            >>> token = coordinator.standby.demote(force=True)
            >>> coordinator.standby.cancel_demotion().role
            'primary'
        """
        wait_ms = to_duration_ms("wait", wait)
        call = rpc.Standby.Demote(force=force, allow_undeclared=allow_undeclared, wait_ms=wait_ms)
        response = await self._stream_result(call)
        for warning in response.warnings:
            on_warning(warning)
        return str(WatchToken.from_message(response.token))

    async def cancel_demotion(self, *, force: bool = False) -> models.Replication:
        """Make a demoted cluster accept writes again.

        Args:
            force: accept writes even if a standby was promoted. The two clusters then diverge.

        Returns:
            The replication status, including the cluster's `role`.

        Raises:
            StandbyWasPromoted: a standby has taken over, and `force` is not set.

        Example:
            >>> token = coordinator.standby.demote(force=True)
            >>> coordinator.standby.cancel_demotion().role
            'primary'
        """
        return models.Replication.from_proto(await self._call(rpc.Standby.CancelDemotion(force=force)))

    async def promote(
        self,
        after: str = "",
        *,
        force: bool = False,
        without_catch_up: bool = False,
        allow_obsolete: bool = False,
        dry_run: bool = False,
        wait: Duration = 60.0,
    ) -> models.PromoteResponse:
        """Promote a standby to primary, so that it accepts writes.

        Args:
            after: perform a switchover, using the token that `demote` returned.
            force: perform a failover. Writes that did not reach a repository that the standby can read are lost.
            without_catch_up: with `force`, also discard the archived changes that the standby has not applied yet.
            allow_obsolete: with `force`, promote even if another cluster has replaced the primary.
            dry_run: with `force`, only inspect the repositories and return the `warnings`.
            wait: how long to wait for the standby to catch up.

        Returns:
            The new state in `replication`, with `warnings` and the names of the `resumed_policies` and of the
            `paused_policies`, which make no backups until you resume them.

        Raises:
            StandbyObsolete: another standby was promoted, or the primary was restored.
            StandbyNotReady: the standby has not caught up, or cannot read the end of the archive.
            RoleChangeRefused, StandbyWasPromoted: the token is invalid, was cancelled, or was used by another standby.

        Example:
            Call this on the standby's coordinator. On a primary, it fails:

            >>> coordinator.standby.promote(force=True)
            Traceback (most recent call last):
            quiesce.errors.RoleChangeRefused: Cannot change the cluster's role: this cluster is not a standby. ...
        """
        if after and force:
            raise arguments.build_argument_error("after", "empty when `force` is set", after)
        call = rpc.Standby.Promote(
            force=force,
            without_catch_up=without_catch_up,
            allow_obsolete=allow_obsolete,
            dry_run=dry_run,
            wait_ms=to_duration_ms("wait", wait),
        )
        if after:
            call.request.after.CopyFrom(WatchToken(after).to_message())
        return models.PromoteResponse.from_proto(await self._stream_result(call))
