"""The clients for scheduled backups, and for the retention of their snapshots."""

from __future__ import annotations

import builtins
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import reduce
from typing import Annotated, Any, Literal, TypedDict, Unpack, get_type_hints

from google.protobuf.field_mask_pb2 import FieldMask

from quiesce import models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.backups import DrainMode, build_assertions
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.errors import InvalidRequest
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.records.recovery_target import to_time_ms
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.conversion import to_duration_ms, to_enum_value
from quiesce.v1.policies_pb2 import PolicySpec


class PolicySettings(TypedDict, total=False):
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
    continuous: Annotated[Duration | None, "continuous_ms"]
    databases: Annotated[Sequence[str] | None, "databases"]
    repository: Annotated[str | None, "repository"]
    copy_to: Annotated[Sequence[str] | None, "copy_to"]
    drill_cron: Annotated[str | None, "drill.schedule.cron"]
    drill_every: Annotated[Duration | None, "drill.schedule.every_ms"]
    assertions: Annotated[Sequence[tuple[str, str]] | None, "assertions"]
    jitter: Annotated[Duration | None, "schedule.jitter_ms"]
    overlap: Annotated[Literal["skip", "wait", "cancel"] | None, "schedule.overlap"]
    missed: Annotated[Literal["run once", "skip"] | None, "schedule.missed"]
    retries: Annotated[int | None, "schedule.retries"]
    retry_pause: Annotated[Duration | None, "schedule.retry_pause_ms"]
    rate_limit: Annotated[int | None, "rate_limit"]
    drain: Annotated[DrainMode | None, "drain"]
    lease: Annotated[Duration | None, "lease_ms"]


_PATH_BY_SETTING: dict[str, str] = {
    name: hint.__metadata__[0] for name, hint in get_type_hints(PolicySettings, include_extras=True).items()
}
# Each schedule is specified either as a cron expression or as an interval.
_EXCLUSIVE_SETTINGS = (("cron", "every"), ("drill_cron", "drill_every"))


class AsyncPolicies(ServiceClient):
    """Manages backup policies. Methods raise UnknownPolicy if there is no policy with the given name."""

    async def create(self, name: str, **settings: Unpack[PolicySettings]) -> models.Policy:
        """Create a policy, which takes backups on a schedule. Either `cron` or `every` is required.

        A snapshot is kept if it matches any of the `keep_` rules. Without any such rule, all snapshots are kept.
        Durations are given in seconds or as a `timedelta`.

        Args:
            name: the name of the policy: 1 to 64 letters, digits, `_` and `-`.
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
            continuous: archive all changes, to allow point-in-time recovery this far back. Only one policy per
                cluster can have this setting.
            databases: the names of the databases to back up (default: all).
            repository: the repository name (default: the main repository).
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
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.

        Example:
            >>> policy = coordinator.policies.create("weekly", cron="30 2 * * 0", zone="Europe/Rome", keep_last=8)
            >>> policy.name, policy.schedule.cron, policy.retention.keep_last
            ('weekly', '30 2 * * 0', 8)
        """
        spec = build_policy_spec(name, settings)
        return models.Policy.from_proto(await self._call(rpc.Policies.Create(spec=spec)))

    async def update(
        self, name: str, *, paused: bool | None = None, **settings: Unpack[PolicySettings]
    ) -> models.Policy:
        """Update, pause or resume a policy. The event log and any settings that you omit are left unchanged.

        Args:
            name: the policy name.
            paused: True pauses the schedule, and False resumes it. A running backup is not interrupted.
            **settings: keyword arguments of `create`. None resets a setting to its default. None for either
                `drill_cron` or `drill_every` turns the drills off, unless you also set the other one.

        Returns:
            The updated policy.

        Raises:
            InvalidRequest: a setting is invalid.
            UnknownDatabase: a database does not exist.
            UnknownPolicy: there is no such policy.

        Example:
            >>> policy = coordinator.policies.update("nightly", every=timedelta(days=2), keep_daily=30)
            >>> policy.schedule.every, policy.retention.daily
            (datetime.timedelta(days=2), 30)
            >>> coordinator.policies.update("nightly", paused=True).paused
            True
        """
        if not settings and paused is None:
            raise InvalidRequest(detail="there is nothing to change. Specify a setting, such as `keep_daily=7`")
        spec = build_policy_spec(name, settings) if settings else None
        mask = FieldMask(paths=_list_changed_paths(settings))
        call = rpc.Policies.Update(name=name, spec=spec, fields=mask, paused=paused)
        return models.Policy.from_proto(await self._call(call))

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

    async def run(self, name: str) -> models.Policy:
        """Run a policy's backup now, or as soon as its current run finishes.

        Args:
            name: the policy name.

        Returns:
            The policy rather than a job, because this call does not wait for the backup to start. Poll `get` until
            `running` is false. To take a backup and wait for it, `backups.create` is simpler.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> import time
            >>> policy = coordinator.policies.run("nightly")
            >>> while policy.running:
            ...     time.sleep(0.2)
            ...     policy = coordinator.policies.get("nightly")
            >>> coordinator.backups.get(policy.job_id).state
            'succeeded'
        """
        return models.Policy.from_proto(await self._call(rpc.Policies.Run(name=name)))

    async def delete(self, name: str) -> None:
        """Delete a policy. Its snapshots are kept.

        Args:
            name: the policy name.

        Raises:
            UnknownPolicy: there is no such policy.

        Example:
            >>> policy = coordinator.policies.create("yearly", cron="@yearly")
            >>> coordinator.policies.delete("yearly")
        """
        await self._call(rpc.Policies.Delete(name=name))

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

    _timeout_s = 60.0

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
        return models.ApplyRetentionResponse.from_proto(await self._call(rpc.Retention.Apply(policy=policy)))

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
        response = await self._call(rpc.Retention.Collect(repository=repository, dry_run=dry_run, grace_ms=grace_ms))
        return models.CollectGarbageResponse.from_proto(response)


def build_policy_spec(name: str, settings: Mapping[str, Any]) -> PolicySpec:
    """Validate the keyword arguments of a policy and convert them to a PolicySpec message."""
    arguments.check_keywords(settings, _PATH_BY_SETTING)
    given = {keyword: value for keyword, value in settings.items() if value is not None}
    for cron, every in _EXCLUSIVE_SETTINGS:
        if cron in given and every in given:
            raise InvalidRequest(detail=f"specify either `{cron}` or `{every}`, not both")

    spec = arguments.build_message(PolicySpec, name=name)
    for keyword, value in given.items():
        *parents, field_name = _PATH_BY_SETTING[keyword].split(".")
        message: Any = reduce(getattr, parents, spec)
        field_value = _convert_setting(keyword, message.DESCRIPTOR.fields_by_name[field_name], value)
        message.MergeFrom(arguments.build_message(type(message), **{field_name: field_value}))
    return spec


def _convert_setting(keyword: str, field: Any, value: Any) -> object:
    if field.enum_type is not None:
        return to_enum_value(keyword, field.enum_type, value)
    if field.name.endswith("_ms"):
        # Zero turns a setting off.
        return to_duration_ms(keyword, value or None)
    return build_assertions(value) if keyword == "assertions" else value


def _list_changed_paths(settings: Mapping[str, Any]) -> list[str]:
    """Return the field mask paths for a policy update, with the settings that are reset to None first."""
    paths = {keyword: _PATH_BY_SETTING[keyword] for keyword in settings}
    # A drill cannot exist without a schedule, so removing the schedule removes the drill.
    drill_keywords = settings.keys() & {"drill_cron", "drill_every"}
    if all(settings[keyword] is None for keyword in drill_keywords):
        paths |= dict.fromkeys(drill_keywords, "drill")
    # The coordinator applies the paths in order, and resetting `cron` after setting `every` would undo the latter.
    return [paths[keyword] for keyword in sorted(settings, key=lambda keyword: settings[keyword] is not None)]
