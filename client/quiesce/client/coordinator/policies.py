"""The clients for scheduled backups, and for the retention of their snapshots."""

import builtins
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any, Literal, Unpack

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.backups import BackupOptions, fill_message, list_field_paths
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.errors import InvalidRequest
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.records.recovery_target import to_time_ms
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms
from quiesce.v1.policies_pb2 import PolicySpec


class PolicySettings(BackupOptions, total=False):
    """The keyword arguments of `policies.create` and `policies.update`. See `policies.create` for their meaning."""

    # Each annotation is the path of the PolicySpec field that stores the setting.
    cron: Annotated[str | None, "schedule.cron"]
    every: Annotated[Duration | None, "schedule.every_ms"]
    zone: Annotated[str | None, "schedule.zone"]
    keep_last: Annotated[int | None, "retention.keep_last"]
    keep_hourly: Annotated[int | None, "retention.hourly"]
    keep_daily: Annotated[int | None, "retention.daily"]
    keep_weekly: Annotated[int | None, "retention.weekly"]
    keep_monthly: Annotated[int | None, "retention.monthly"]
    keep_yearly: Annotated[int | None, "retention.yearly"]
    keep_within: Annotated[Duration | None, "retention.within_ms"]
    keep_at_least: Annotated[int | None, "retention.minimum"]
    max_loss_percent: Annotated[int | None, "max_loss_percent"]
    continuous: Annotated[Duration | None, "continuous_ms"]
    copy_to: Annotated[Sequence[str] | None, "copy_to"]
    drill_cron: Annotated[str | None, "drill.schedule.cron"]
    drill_every: Annotated[Duration | None, "drill.schedule.every_ms"]
    assertions: Annotated[Sequence[tuple[str, str]] | None, "assertions"]
    jitter: Annotated[Duration | None, "schedule.jitter_ms"]
    overlap: Annotated[Literal["skip", "wait", "cancel"] | None, "schedule.overlap"]
    missed: Annotated[Literal["run once", "skip"] | None, "schedule.missed"]
    retries: Annotated[int | None, "schedule.retries"]
    retry_pause: Annotated[Duration | None, "schedule.retry_pause_ms"]


SETTING_PATHS = list_field_paths(PolicySettings)
# Each schedule is specified either as a cron expression or as an interval.
_EXCLUSIVE_SETTINGS = (("cron", "every"), ("drill_cron", "drill_every"))


class AsyncPolicies(ServiceClient):
    """Manages backup policies. Methods raise UnknownPolicy if there is no policy with the given name."""

    async def create(self, name: str, *, confirm: bool = False, **settings: Unpack[PolicySettings]) -> models.Policy:
        """Create a policy, which takes backups on a schedule. Either `cron` or `every` is required.

        A snapshot is kept if it matches any of the `keep_` rules. Without any such rule, all snapshots are kept.
        Durations are given in seconds or as a `timedelta`.

        Args:
            name: the name of the policy: 1 to 64 letters, digits, `_` and `-`.
            confirm: accept that the policy deletes snapshots that an earlier policy with this name has left.
            **settings: the keyword arguments below.

        Keyword Args:
            cron: the schedule as a cron expression, such as `"30 2 * * *"` or `"@daily"`.
            every: the schedule as an interval of at least a minute.
            zone: the time zone of `cron` and of the retention rules, such as `"Europe/Berlin"` (default: UTC).
            keep_last: keep the N most recent snapshots.
            keep_daily: keep the last snapshot of each day, for N days. `keep_hourly`, `keep_weekly`, `keep_monthly`
                and `keep_yearly` work the same way.
            keep_within: keep all snapshots that are newer than this duration.
            keep_at_least: always keep at least N snapshots, regardless of the other rules (default: 1).
            max_loss_percent: if a database loses more than this percentage of its records, raise an alarm and pin the
                last good snapshot (default: 50). 100 turns the check off.
            continuous: archive all changes, to allow point-in-time recovery this far back. Only one policy per
                cluster can have this setting.
            databases: the names of the databases to back up (default: all).
            repository: the repository name (default: `default`).
            copy_to: the names of other repositories to copy the snapshots to.
            drill_cron: the schedule of restore drills. `drill_every` takes an interval instead.
            assertions: `(database, query)` pairs. Each query must evaluate to true in every restore drill.
            jitter: spread the start times of policies with the same schedule over this duration.
            overlap: what to do if the previous backup is still running: `"skip"` the new backup (default), `"wait"`,
                or `"cancel"` the previous backup.
            missed: what to do about backups that were due while no coordinator was running: `"run once"` (default) or
                `"skip"`.
            retries: how many times to retry a failed backup (default: 3).
            retry_pause: the delay before the first retry, which doubles with each retry (default: one minute).
            rate_limit: the maximum number of bytes read per second (default: no limit).
            drain: see `backups.create`.
            lease: see `backups.create`.

        Returns:
            The policy, as returned by `get`. Its `warnings` point out settings that may be mistakes.

        Raises:
            PolicyExists: a policy with this name already exists.
            RetentionNotConfirmed: the policy would delete existing snapshots. The error lists them.
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.

        Example:
            >>> policy = coordinator.policies.create("weekly", cron="30 2 * * 0", zone="Europe/Rome", keep_last=8)
            >>> policy.name, policy.schedule.cron, policy.retention.keep_last
            ('weekly', '30 2 * * 0', 8)
        """
        spec = build_policy_spec(name, settings)
        return models.Policy.from_proto(await self._call(rpc.Policies.Create(spec=spec, confirm=confirm)))

    async def update(
        self, name: str, *, paused: bool | None = None, confirm: bool = False, **settings: Unpack[PolicySettings]
    ) -> models.Policy:
        """Update, pause or resume a policy. The event log and any settings that you omit are left unchanged.

        Args:
            name: the policy name.
            paused: True pauses the schedule, and False resumes it. A running backup is not interrupted.
            confirm: accept that the change weakens the policy, for example with shorter retention or fewer copies.
            **settings: keyword arguments of `create`. None resets a setting to its default. None for either
                `drill_cron` or `drill_every` turns the drills off, unless you also set the other one.

        Returns:
            The updated policy.

        Raises:
            InvalidRequest: a setting is invalid.
            RetentionNotConfirmed: the change weakens the policy. The error says how.
            UnknownDatabase: a database does not exist.
            UnknownPolicy: there is no such policy.

        Example:
            >>> policy = coordinator.policies.update("nightly", every=timedelta(hours=12), keep_daily=30)
            >>> policy.schedule.every, policy.retention.daily
            (datetime.timedelta(seconds=43200), 30)
            >>> coordinator.policies.update("nightly", paused=True).paused
            True
        """
        if not settings and paused is None:
            raise InvalidRequest(detail="there is nothing to change. Specify a setting, such as `keep_daily=7`")
        spec = build_policy_spec(name, settings) if settings else None
        mask = FieldMask(paths=_list_changed_paths(settings))
        call = rpc.Policies.Update(name=name, spec=spec, fields=mask, paused=paused, confirm=confirm)
        return models.Policy.from_proto(await self._call(call))

    async def apply(
        self, policies: Sequence[Mapping[str, Any] | PolicySpec], *, dry_run: bool = False, confirm: bool = False
    ) -> builtins.list[models.PolicyChange]:
        """Create policies, or replace their settings. Either all of them are saved, or none. The call can be repeated.

        Other policies are not changed, and no policy is resumed. In a restored cluster, a new policy is paused until
        an operator has resumed backups to its repositories.

        Args:
            policies: for each policy, a dict with its `name` and the keyword arguments of `create`, or a `PolicySpec`
                message. A setting that is left out is reset to its default.
            dry_run: return the changes without making them.
            confirm: accept that the changes weaken a policy, or delete existing snapshots.

        Returns:
            One change for each policy, with the `action` (`"created"`, `"changed"` or `"unchanged"`), the `policy`, and
            in a dry run the `loss` that would need confirmation.

        Raises:
            InvalidRequest: a policy is invalid. The error names it.
            RetentionNotConfirmed: the changes weaken a policy. The error says how.

        Example:
            >>> [change] = coordinator.policies.apply([{"name": "monthly", "cron": "@monthly"}], dry_run=True)
            >>> change.action
            'created'
        """
        specs = map(_to_spec, arguments.check_list("policies", policies, "dicts that each have a `name`"))
        call = rpc.Policies.Apply(specs=list(specs), dry_run=dry_run, confirm=confirm, max_response_bytes=MESSAGE_BYTES)
        response = await self._call(call)
        return [models.PolicyChange.from_proto(change) for change in response.changes]

    async def list(self) -> builtins.list[models.Policy]:
        """Return all policies, ordered by name, without their event logs.

        Returns:
            The policies, as returned by `get`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> [policy.name for policy in coordinator.policies.list()]
            ['nightly']
        """
        pages = await fetch_pages(self._call, rpc.Policies.List())
        return [models.Policy.from_proto(policy) for page in pages for policy in page.policies]

    async def get(self, name: str) -> models.Policy:
        """Return one policy.

        Args:
            name: the policy name.

        Returns:
            The policy with its settings, such as `name`, `schedule` and `retention`, and its state, such as `paused`,
            `running`, `next_run`, `last_success` and `alarm`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> coordinator.policies.get("nightly").next_run
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return models.Policy.from_proto(await self._call(rpc.Policies.Get(name=name)))

    async def delete(self, name: str, *, confirm: bool = False) -> None:
        """Delete a policy. Its snapshots are kept.

        Args:
            name: the policy name.
            confirm: accept that continuous backup is turned off, if the policy uses it.

        Raises:
            UnknownPolicy: there is no such policy.
            RetentionNotConfirmed: the policy uses continuous backup, and `confirm` is not set.

        Example:
            >>> policy = coordinator.policies.create("yearly", cron="@yearly")
            >>> coordinator.policies.delete("yearly")
        """
        await self._call(rpc.Policies.Delete(name=name, confirm=confirm))

    async def list_next_runs(
        self, name: str = "", *, count: int = 10, since: datetime | None = None
    ) -> builtins.list[models.NextRun]:
        """Return the upcoming scheduled runs, earliest first.

        Args:
            name: list only the runs of this policy (default: all policies).
            count: the maximum number of runs.
            since: list the runs that are due after this time (default: now).

        Returns:
            The runs, each with the name of its `policy` and its time `at`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> first, second = coordinator.policies.list_next_runs("nightly", count=2)
            >>> first.at < second.at
            True
        """
        response = await self._call(
            rpc.Policies.ListNextRuns(name=name, count=count, since_ms=to_time_ms("since", since))
        )
        return [models.NextRun.from_proto(run) for run in response.runs]


class AsyncRetention(ServiceClient):
    """Previews and applies retention rules, and collects garbage. Available as `AsyncCoordinator.retention`."""

    async def plan(self, policy: str, *, after_next_run: bool = False) -> builtins.list[models.RetentionDecision]:
        """Preview which snapshots a policy's retention rules would keep or remove, newest first.

        Args:
            policy: the policy name.
            after_next_run: show what the rules will do after the next scheduled backup.

        Returns:
            One decision for each snapshot, with `snapshot_id`, `keep` and `reasons`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> coordinator.retention.plan("nightly")[0].keep
            True
        """
        pages = await fetch_pages(self._call, rpc.Retention.Plan(policy=policy, after_next_run=after_next_run))
        return [models.RetentionDecision.from_proto(decision) for page in pages for decision in page.decisions]

    async def apply(self, policy: str) -> models.ApplyRetentionResponse:
        """Remove the snapshots that the rules of a policy do not keep.

        Args:
            policy: the policy name.

        Returns:
            The `decisions`, the ids of the `removed` snapshots, and the removals that were `refused`.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> coordinator.retention.apply("nightly").removed
            [...]
        """
        response = await self._stream_result(rpc.Retention.Apply(policy=policy))
        return models.ApplyRetentionResponse.from_proto(response)

    async def collect(
        self, *, repository: str = "", dry_run: bool = False, grace: Duration | None = None
    ) -> models.CollectGarbageResponse:
        """Remove objects that no snapshot has referenced during the grace period.

        Args:
            repository: the repository name (default: the main repository).
            dry_run: report what would be removed, without removing anything.
            grace: the grace period (default: the coordinator's setting). A shorter one requires the `purge` right.

        Returns:
            The count and total size of the objects that were `removed`, and of the objects that are still `waiting`.

        Raises:
            RepositoryUnreachable: the repository cannot be reached.

        Example:
            >>> garbage = coordinator.retention.collect(dry_run=True)
            >>> f"{garbage.removed_bytes} bytes can be freed"
            '... bytes can be freed'
        """
        # A grace period of zero is valid, and differs from the default.
        grace_ms = None if grace is None else to_duration_ms("grace", grace or None)
        call = rpc.Retention.Collect(repository=repository, dry_run=dry_run, grace_ms=grace_ms)
        response = await self._stream_result(call)
        return models.CollectGarbageResponse.from_proto(response)


def build_policy_spec(name: str, settings: Mapping[str, Any]) -> PolicySpec:
    """Validate the keyword arguments of a policy and convert them to a PolicySpec message."""
    given = {keyword: value for keyword, value in settings.items() if value is not None}
    for cron, every in _EXCLUSIVE_SETTINGS:
        if cron in given and every in given:
            raise InvalidRequest(detail=f"specify either `{cron}` or `{every}`, not both")

    spec = arguments.build_message(PolicySpec, name=name)
    fill_message(spec, settings, SETTING_PATHS)
    return spec


def _to_spec(policy: object) -> PolicySpec:
    if isinstance(policy, PolicySpec):
        return policy
    if not isinstance(policy, Mapping) or "name" not in policy:
        raise arguments.build_argument_error("policies", "a list of dicts that each have a `name`", policy)
    settings = dict(policy)
    return build_policy_spec(settings.pop("name"), settings)


def _list_changed_paths(settings: Mapping[str, Any]) -> list[str]:
    """Return the field mask paths for a policy update, with the settings that are reset to None first."""
    paths = {keyword: SETTING_PATHS[keyword] for keyword in settings}
    # A drill cannot exist without a schedule, so removing the schedule removes the drill.
    drill_keywords = settings.keys() & {"drill_cron", "drill_every"}
    if all(settings[keyword] is None for keyword in drill_keywords):
        paths |= dict.fromkeys(drill_keywords, "drill")
    # The coordinator applies the paths in order, and resetting `cron` after setting `every` would undo the latter.
    return [paths[keyword] for keyword in sorted(settings, key=lambda keyword: settings[keyword] is not None)]
