"""The client for switchover and failover between a primary cluster and its standby."""

from __future__ import annotations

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
    """A client for switchover and failover. After any error, a call can be repeated."""

    _timeout_s = 60.0

    async def expect(self, count: int = 1) -> None:
        """Declare on the primary how many standbys must report to it. 0 ends the reports and their alarms.

        Args:
            count: the number of standbys.

        Raises:
            NotAllowed: the caller lacks the right for this call.

        Example:
            >>> coordinator.standby.expect(0)
        """
        await self._call(rpc.Standby.Expect(count=count))

    async def demote(
        self, *, force: bool = False, wait: Duration = 60.0, on_warning: Callable[[str], object] = _log.warning
    ) -> str:
        """Wait until a standby has caught up, make the primary refuse writes, and return the token for `promote`.

        Args:
            force: stop the writes without that check.
            wait: the maximum time for the check, during which writes continue.
            on_warning: gets a sentence for each standby that is not ready, or if none could be checked.

        Returns:
            The token that lets the standby check that it has all writes.

        Raises:
            SwitchoverNotReady: no standby has caught up. If none is declared: a repository lacks changes.
            RoleChangeRefused: the cluster is a standby, or has no continuous backup.

        Example:
            This cluster has no standby, so the example cancels the switchover:

            >>> token = coordinator.standby.demote(force=True)
            >>> coordinator.standby.cancel_demotion().role
            'primary'
        """
        wait_ms = to_duration_ms("wait", wait)
        response = await self._call(rpc.Standby.Demote(force=force, wait_ms=wait_ms), extra_s=wait_ms / 1000)
        for warning in response.warnings:
            on_warning(warning)
        return str(WatchToken.from_message(response.token))

    async def cancel_demotion(self, *, force: bool = False) -> models.Replication:
        """Make a demoted cluster accept writes again.

        Args:
            force: accept writes even if a standby was promoted. The two clusters then diverge.

        Returns:
            The state of the replication, with the cluster's `role`.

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
        """Make a standby accept writes.

        Args:
            after: for a switchover, the token of `demote`.
            force: for a failover. Writes that are in no readable repository are lost.
            without_catch_up: with `force`, also give up the changes that the standby has not applied.
            allow_obsolete: with `force`, promote even if another cluster has replaced the primary.
            dry_run: with `force`, only look into the repositories, and return the `warnings`.
            wait: the maximum time to catch up.

        Returns:
            The new state in `replication`, with `warnings` and the names of the `paused_policies`.

        Raises:
            StandbyObsolete: another standby was promoted, or the primary was restored.
            StandbyNotReady: it has not caught up, or cannot read the end of the archive.
            RoleChangeRefused, StandbyWasPromoted: the token is wrong or cancelled, or another standby has used it.

        Example:
            Call this on the coordinator of the standby. A primary refuses it:

            >>> coordinator.standby.promote(force=True)
            Traceback (most recent call last):
            quiesce.errors.RoleChangeRefused: The role of the cluster was not changed: this cluster is no standby. ...
        """
        if after and force:
            raise arguments.build_argument_error("after", "empty with `force`", after)
        call = rpc.Standby.Promote(
            force=force,
            without_catch_up=without_catch_up,
            allow_obsolete=allow_obsolete,
            dry_run=dry_run,
            wait_ms=to_duration_ms("wait", wait),
        )
        if after:
            call.request.after.CopyFrom(WatchToken(after).to_message())
        # A failover also waits for repositories that do not answer.
        return models.PromoteResponse.from_proto(await self._call(call, extra_s=2 * call.request.wait_ms / 1000))
