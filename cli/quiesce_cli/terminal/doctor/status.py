"""The `quiesce status` command: a short health summary of a cluster and its backups."""

import asyncio

import click

from quiesce.client import AsyncClient
from quiesce.errors import ExitCode, UnknownSnapshot
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.records.changes import ChangePosition
from quiesce.text import (
    clock_ms,
    escape_to_single_line,
    format_age,
    format_amount,
    format_duration,
    format_node_ids,
    format_time,
)
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY
from quiesce.v1.conditions_pb2 import ArchiveStatus, HealthReport, StandbyStatus
from quiesce_cli.terminal.formatting import format_periods
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.repository_options import REPOSITORY, key_file_option, refuse_unused_key_file
from quiesce_cli.terminal.target import (
    cluster_option,
    coordinator_option,
    find_credentials,
    get_timeout_s,
    skip_address_resolution,
)
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.report import fetch_health
from quiesce_coordinator.health.state import HealthState

# Text output shows only the latest periods of a recovery window. JSON output is not limited by this.
_MAX_PERIODS = 7


@click.command(name="status")
@click.option(
    "--repository",
    type=REPOSITORY,
    callback=skip_address_resolution,
    metavar="NAME|ADDRESS",
    help="Show the recovery window of this repository. With an address, no cluster is needed.",
)
@key_file_option()
@cluster_option
@coordinator_option
@pass_output
def show_status(output: Output, repository: str | None, cluster: str, coordinator: str) -> int:
    """Show the health of the cluster and its backups, and how to fix any problems.

    $ quiesce status

    Exits with 9 if there are errors, and with 0 otherwise. The same problems are reported by `quiesce doctor`, the
    status page, the metrics and the webhook.

    With --repository, the command shows which time ranges can be restored, and exits with 9 if the repository is
    missing objects or recent writes. It does not check whether backups are still running. It also does not scan for
    damage, so it only reports damage that is already known. To verify the backup data, use
    `quiesce repository check`.
    """
    if repository is not None:
        return _show_recovery_window(output, repository)
    refuse_unused_key_file()
    report, _ = asyncio.run(read_health(cluster, coordinator))
    conditions = list(map(Condition.from_message, report.conditions))

    lines = []
    if report.cluster_id:
        lines.append(_format_overview(report))
    if report.replication.role == CLUSTER_ROLE_STANDBY:
        lines.append(_format_standby(report))
    if report.HasField("archive"):
        lines += _format_archive(report.archive)
    lines += map(_format_reported_standby, report.standbys)
    for condition in conditions:
        lines.append(f"{condition.severity:<8} {escape_to_single_line(condition.summary)}")
        if condition.detail:
            lines.append(f"{'':8} {escape_to_single_line(condition.detail)}")
        lines.append(f"{'':8} -> {condition.remedy}")
        if condition.command:
            lines.append(f"{'':11} {condition.command}")
    if not conditions:
        lines.append("Healthy.")
    output.print_result(report, "\n".join(lines))

    has_errors = any(condition.severity is Severity.ERROR for condition in conditions)
    return ExitCode.ATTENTION if has_errors else ExitCode.SUCCESS


def _show_recovery_window(output: Output, repository: str) -> int:
    # Imported here, so that a plain `quiesce status` does not wait for the storage libraries to load.
    from quiesce_cli.terminal.window_report import describe_window
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.archive.window import compute_window

    json_form, lines = describe_window(compute_window(open_repository(repository)))
    if not lines:
        raise UnknownSnapshot(snapshot_id="of all databases", repository=repository)
    output.print_result(json_form, "\n".join(lines))
    has_loss = json_form["damage"] or any(timeline["lost_end"] for timeline in json_form["timelines"])
    return ExitCode.ATTENTION if has_loss else ExitCode.SUCCESS


async def read_health(cluster: str, coordinator: str, *, may_relay: bool = True) -> tuple[HealthReport, HealthState]:
    """Call `fetch_health` with the credentials of the running command."""
    timeout_s = get_timeout_s() or CLIENT_TIMEOUT_S
    async with AsyncClient(
        cluster, timeout=timeout_s, name="quiesce status", follow_primary=False, **find_credentials(cluster)
    ) as client:
        return await fetch_health(
            client,
            cluster,
            coordinator,
            find_credentials(coordinator),
            refresh=True,
            timeout_s=timeout_s,
            may_relay=may_relay,
        )


def _format_standby(report: HealthReport) -> str:
    source = report.replication.source
    cursor = report.replication.cursor
    return (
        f"Standby of cluster {source.cluster_id} in repository {source.repository}: replicated up to "
        f"{format_time(cursor.time_ms)}, lag {format_duration(report.standby_lag_ms / 1000)}."
    )


def _format_reported_standby(standby: StandbyStatus) -> str:
    name = f"Standby {escape_to_single_line(standby.cluster_id)} in repository {standby.repository}"
    if standby.role != CLUSTER_ROLE_STANDBY:
        return f"{name}: promoted to primary."
    return f"{name}: lag {format_duration(standby.lag_ms / 1000)}, reported {format_age(standby.age_ms)}."


def _format_archive(archive: ArchiveStatus) -> list[str]:
    """Describe the archive's lag and recent recovery window, followed by any earlier timelines and copies."""
    lines = [f"Continuous backup of policy {archive.policy}: {_format_progress(archive)}."]
    lines += format_periods(archive.periods[-_MAX_PERIODS:], "Recovery window")
    if archive.successor_id:
        lines.append(f"The window ends where cluster {archive.successor_id} took over.")
    for earlier in archive.earlier:
        lines.append(f"Earlier timeline, of cluster {earlier.cluster_id}, with snapshot {earlier.snapshot_id}:")
        lines += (f"  {line}" for line in format_periods(earlier.periods[-_MAX_PERIODS:], "Window"))
    for copy in archive.copies:
        lines.append(f"Copy in {copy.repository}: {_format_progress(copy)}.")
        lines += (f"  {line}" for line in format_periods(copy.periods[-_MAX_PERIODS:], "Window"))
    return lines


def _format_progress(archive: ArchiveStatus) -> str:
    position = ChangePosition.from_message(archive.archived)
    lag = format_duration(archive.lag_ms / 1000)
    return f"archived up to position {position}, lag {lag}" if archive.HasField("archived") else "not started"


def _format_overview(report: HealthReport) -> str:
    counts = [format_amount(report.nodes, "nodes")]
    if report.coordinators:
        counts.append(format_amount(len(report.coordinators), "coordinators"))
    overview = f"Cluster {report.cluster_name}: {', '.join(counts)}."
    if report.backup_replicas:
        overview += f" Reserved for backups: {format_node_ids(report.backup_replicas)}."
    if report.last_success_ms:
        overview += f" Last backup with a policy: {format_age(clock_ms() - report.last_success_ms)}."
    return overview
