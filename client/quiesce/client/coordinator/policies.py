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
    """The keyword arguments of `policies.create`, which describes them, and of `policies.update`."""

    # Each annotation names the field of the message PolicySpec that stores the setting.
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
# The two ways to give each schedule.
_TIMINGS = (("cron", "every"), ("drill_cron", "drill_every"))


class AsyncPolicies(ServiceClient):
    """A client for the policies of a coordinator. Methods raise UnknownPolicy if no policy has the given name."""

    async def create(self, name: str, **settings: Unpack[PolicySettings]) -> models.Policy:
        """Create a policy, which takes backups on a schedule. It needs `cron` or `every`.

        A snapshot stays if any of the `keep_` rules keeps it. Without such a rule, all snapshots stay. Durations are
        seconds or `timedelta`.

        Args:
            name: the name of the policy: 1 to 64 letters, digits, `_` and `-`.
            **settings: the keyword arguments below.

        Keyword Args:
            cron: the schedule as a cron expression, such as `"30 2 * * *"` or `"@daily"`.
            every: the schedule as an interval of at least a minute.
            zone: the time zone of `cron` and of the retention rules, such as `"Europe/Berlin"` (default: UTC).
            keep_last: keep this many of the newest snapshots.
            keep_daily: keep the last snapshot of each of this many days. `keep_hourly`, `keep_weekly`, `keep_monthly`
                and `keep_yearly` work likewise.
            keep_within: keep all snapshots that are younger than this duration.
            keep_at_least: the other rules never leave fewer snapshots than this (default: 1).
            continuous: archive all changes, so that each second of this duration can be recovered. Only one policy of a
                cluster can have this setting.
            databases: the names of the databases to back up (default: all).
            repository: the name of the repository (default: the main repository).
            copy_to: the names of other repositories that get copies of the snapshots.
            drill_cron: the schedule of restore drills. `drill_every` takes an interval instead.
            assertions: pairs of a database and a query that must be true in each restore drill.
            jitter: spread policies with the same schedule over this duration.
            overlap: if the previous backup still runs: `"skip"` the new one (default), `"wait"`, or `"cancel"` the old.
            missed: for backups that were due while no coordinator ran: `"run once"` (default) or `"skip"`.
            retries: how often a failed backup is retried (default: 3).
            retry_pause: the pause before the first retry, which then doubles (default: a minute).
            rate_limit: the maximum number of bytes read per second (default: no limit).
            drain: as in `backups.create`.
            lease: as in `backups.create`.

        Returns:
            The policy, as `get` returns it. Its `warnings` name settings that may be mistakes.

        Raises:
            PolicyExists: a policy with this name exists.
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
        """Change some settings of a policy, or pause or resume it. The other settings and the event log stay.

        Args:
            name: the name of the policy.
            paused: True stops the schedule, and False starts it again. A running backup continues.
            **settings: keyword arguments of `create`. None resets a setting to its default. None for either
                `drill_cron` or `drill_every` turns the drills off, unless you also set the other one.

        Returns:
            The changed policy.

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
            raise InvalidRequest(detail="there is nothing to change. Give a setting, such as `keep_daily=7`")
        spec = build_policy_spec(name, settings) if settings else None
        mask = FieldMask(paths=_list_changed_paths(settings))
        call = rpc.Policies.Update(name=name, spec=spec, fields=mask, paused=paused)
        return models.Policy.from_proto(await self._call(call))

    async def list(self) -> builtins.list[models.Policy]:
        """Return all policies, ordered by name, without their event logs.

        Returns:
            The policies, as `get` returns them.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> [policy.name for policy in coordinator.policies.list()]
            ['nightly']
        """
        pages = await fetch_pages(self._call, rpc.Policies.List())
        return [models.Policy.from_proto(policy) for page in pages for policy in page.policies]

    async def get(self, name: str) -> models.Policy:
        """Return one policy.

        Args:
            name: the name of the policy.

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
        """Start a run now, or after the current run has ended.

        Args:
            name: the name of the policy.

        Returns:
            The policy, not a job: this call does not wait until the backup starts. `get` shows `running` until the run
            has ended. To take a backup and wait for it, `backups.create` is simpler.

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
        """Delete a policy. Its snapshots stay.

        Args:
            name: the name of the policy.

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
        """Return the times of the next runs, the earliest first.

        Args:
            name: the name of one policy; empty: all.
            count: the maximum number of runs.
            since: begin with the runs that were due after this time (default: now).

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
    """A client for the retention of snapshots. An empty `repository` is the main repository."""

    _timeout_s = 60.0

    async def plan(self, policy: str, *, after_next_run: bool = False) -> builtins.list[models.RetentionDecision]:
        """Return what a policy's rules would keep and remove now, the newest snapshot first.

        Args:
            policy: the name of the policy.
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
            policy: the name of the policy.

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
            repository: the name of the repository; empty: the main repository.
            dry_run: only report, and change nothing.
            grace: the grace period (default: the coordinator's setting). A shorter one needs the right `purge`.

        Returns:
            The numbers and the bytes of the objects that were `removed`, and of those that are still `waiting`.

        Raises:
            RepositoryUnreachable: the repository does not answer.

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
    """Check the keyword arguments of a policy, and return their message."""
    arguments.check_keywords(settings, _PATH_BY_SETTING)
    given = {keyword: value for keyword, value in settings.items() if value is not None}
    for cron, every in _TIMINGS:
        if cron in given and every in given:
            raise InvalidRequest(detail=f"give `{cron}` or `{every}`, not both")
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
    paths = {keyword: _PATH_BY_SETTING[keyword] for keyword in settings}
    # A drill cannot exist without a schedule, so removing the schedule removes the drill.
    drill_keywords = settings.keys() & {"drill_cron", "drill_every"}
    if all(settings[keyword] is None for keyword in drill_keywords):
        paths |= dict.fromkeys(drill_keywords, "drill")
    # The coordinator applies the paths in order, and resetting `cron` after setting `every` would undo the latter.
    return [paths[keyword] for keyword in sorted(settings, key=lambda keyword: settings[keyword] is not None)]
