"""The command `quiesce restore`: restores a snapshot into a new cluster, in local directories or in waiting nodes."""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any

import click

from quiesce import reasons
from quiesce.addresses import format_members, parse_members, to_client_address
from quiesce.client import Client
from quiesce.client.connections import split_addresses
from quiesce.errors import (
    DamagedObject,
    DeadlineExceeded,
    InvalidConfiguration,
    NoAnswer,
    QuiesceError,
    RepositoryUnusable,
    Unavailable,
    UnknownSnapshot,
    is_error,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount, format_duration, format_protection
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce.v1.node_pb2 import (
    SERVING_STATE_AWAITING_RESTORE,
    NodeStatus,
    RestoreExclusions,
    RestoreNodeRequest,
    RestorePlan,
    RestoreProgress,
)
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce.v1.snapshots_pb2 import SnapshotDetails
from quiesce_cli.terminal.clients import DaemonStartWait, connect_cluster, connect_coordinator
from quiesce_cli.terminal.completion import complete_snapshots
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter, format_snapshot_protection, show_restore_progress
from quiesce_cli.terminal.options import (
    DIRECTORY,
    DURATION,
    FIRST_PORT,
    LONG_TIMEOUT_S,
    NAMED_REPOSITORY,
    TIMEOUT_S,
    add_bucket_time_option,
    cluster_option,
    coordinator_option,
    count_option,
    find_credentials,
    key_file_option,
    names_option,
    refuse_unused_key_file,
    require_repository_address,
    skip_address_resolution,
)
from quiesce_cli.terminal.output import Output, StagedProgress, pass_output
from quiesce_cli.terminal.restore_summary import RestoreOptions, RestoreSummary
from quiesce_cli.terminal.source.files import open_user_file
from quiesce_cli.terminal.source.options import add_point_options, has_relative_time, pass_source
from quiesce_cli.terminal.source.point import Source, print_point
from quiesce_cli.terminal.source.routes import DirectRoute
from quiesce_coordinator.jobs.restore_texts import describe_partial_cluster
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.base.paths import DEFAULT_REPOSITORY, build_past_address
from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.targets import check_no_later_changes, resolve_target
from quiesce_core.snapshot.manifest import LATEST, Manifest, decode_manifest

_STATUS_TIMEOUT_S = 2.0
# Enough for three change files of the largest size, at 0.5 Mbit/s.
_SLOW_LINK_TIMEOUT_S = 900.0
_END = RecoveryTarget(end=True)
# These errors themselves say what the nodes hold.
_ERRORS_WITH_STATE = (
    reasons.restore_incomplete,
    reasons.restore_differs,
    reasons.restore_running,
    reasons.not_awaiting_restore,
    reasons.node_not_prepared,
)
_LOGIN_CHECK_HINT = (
    "Nothing was restored. With TLS, a coordinator cannot check the token of a user while its cluster is down. Run "
    "this command on the machine of a daemon, with QUIESCE_CERTIFICATES set to its certificate directory."
)


@dataclass(frozen=True, slots=True)
class _LocalCluster:
    """`--data`, and the options that apply only with it."""

    data: Path
    node_count: int
    host: str
    first_port: int
    workers: int


@click.command("restore")
@click.argument("snapshot", required=False, shell_complete=complete_snapshots)
@add_point_options
@click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    metavar="NAME|ADDRESS",
    help="Repository of the snapshot: its name, or with --data its address.",
)
@click.option(
    "--data",
    type=DIRECTORY,
    is_eager=True,
    callback=skip_address_resolution,
    help="New directory for the cluster. `quiesce up --data` starts it.",
)
@key_file_option()
@add_bucket_time_option
@count_option(
    "--nodes",
    "node_count",
    cls=AdvancedOption,
    type=click.IntRange(1, 7),
    default=3,
    help="With --data: number of nodes.",
)
@click.option(
    "--host",
    cls=AdvancedOption,
    default="127.0.0.1",
    show_default=True,
    help="With --data: address on which the nodes will listen.",
)
@click.option(
    "--first-port",
    cls=AdvancedOption,
    type=FIRST_PORT,
    metavar="PORT",
    default=7100,
    show_default=True,
    help="With --data: port of the coordinator. The nodes use the next ports, and 10,000 more for each other.",
)
@click.option(
    "--workers",
    cls=AdvancedOption,
    type=click.IntRange(0, 64),
    metavar="COUNT",
    default=0,
    help="With --data: processes that load the snapshot (default: one for each processor, at most 4).",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    cls=AdvancedOption,
    metavar="ID=HOST:PORT",
    help="Node that waits for the restore (default: `members` in their configuration). Repeatable.",
)
@names_option("--without-database", "excluded_databases", help="Leave out this database. Repeatable.")
@click.option(
    "--without-index",
    "excluded_indexes",
    multiple=True,
    metavar="DB/INDEX",
    help="Leave out this index of a database. Repeatable.",
)
@click.option("--without-users", is_flag=True, help="Leave out users, passwords and tokens.")
@click.option("--staging", is_flag=True, help="Share no users and no certificate authority with the old cluster.")
@click.option("--standby", cls=AdvancedOption, is_flag=True, help="Then follow the archive, and refuse writes.")
@click.option("--dry-run", is_flag=True, help="Check and list what would be restored. Write nothing.")
@click.option(
    "--wait",
    "wait_ms",
    cls=AdvancedOption,
    type=DURATION,
    default="1m",
    show_default=True,
    help="Maximum wait for daemons that are still starting.",
)
@cluster_option
@coordinator_option
@pass_source
@pass_output
def restore_snapshot(
    output: Output,
    /,
    snapshot: str | None,
    targets: list[RecoveryTarget],
    source: Source,
    bucket_time: str | None,
    data: Path | None,
    cluster: str,
    members: tuple[str, ...],
    excluded_databases: tuple[str, ...],
    excluded_indexes: tuple[str, ...],
    without_users: bool,
    staging: bool,
    standby: bool,
    dry_run: bool,
    wait_ms: int,
    **local_options: Any,
) -> None:
    """Restore SNAPSHOT, the `latest` one of all databases, or a time, into a new cluster.

    $ quiesce restore --at end

    The command restores into nodes that have no data and wait for it. With --repository and --data, it restores into
    directories on this machine, and `quiesce up` starts the cluster. With --data alone, SNAPSHOT is a file of
    `quiesce snapshots save`.
    If the hosts are lost, begin with `quiesce init --from-kit`. To continue an interrupted restore, repeat it.
    """
    source = source.select(snapshot, *(targets or ([_END] if standby else [])))
    if data and standby:
        raise click.UsageError("A standby needs waiting nodes. Prepare them with `quiesce init --from-kit --standby`.")
    if data and members:
        raise click.UsageError("--data and --member exclude each other.")
    file = None if source.repository else source.file
    if file and (bucket_time is not None or source.source_cluster):
        raise click.UsageError("--bucket-time and --source-cluster do not apply to a snapshot file.")
    if data and not (source.repository or file):
        raise click.UsageError("--data needs --repository with the address of the snapshots, or a snapshot file.")
    if data is None or file:
        refuse_unused_key_file("--data and --repository")
    if data is None and bucket_time is not None:
        raise click.UsageError(
            "--bucket-time needs --data. Otherwise put the time into the coordinator's configuration."
        )
    if any("/" not in index for index in excluded_indexes):
        raise click.UsageError("--without-index needs the database, a slash and the index, such as shop/Person.name.")
    exclusions = RestoreExclusions(databases=excluded_databases, indexes=excluded_indexes, users=without_users)
    options = RestoreOptions(exclusions, staging=staging, dry_run=dry_run, target=source.target, standby=standby)
    local = _LocalCluster(data, **local_options) if data else None
    if file:
        # Open it first: a zip of OrientDB must get its own error, and no hint about options.
        point = open_user_file(file, source.passphrase_file, check_packs=local is not None)
        if local is None:
            raise click.UsageError(
                "Waiting nodes cannot read a file of this machine. Add --data to create the cluster here. Or start "
                "an empty cluster, and recover each database into it: see `quiesce recover --help`."
            )
        _restore_into_directories(output, point.repository, point.manifest, None, local, options)
    elif local:
        address = require_repository_address(source.repository)
        source = replace(source, repository=build_past_address(address, bucket_time) if bucket_time else address)
        _restore_from_address(output, source, local, options)
    else:
        wait = DaemonStartWait(output, wait_ms)
        nodes = _parse_member_options(members) if members else _fetch_waiting_members(cluster, wait)
        _restore_into_waiting_nodes(output, source, nodes, options, wait)


def _restore_from_address(output: Output, source: Source, local: _LocalCluster, options: RestoreOptions) -> None:
    route = DirectRoute(source)
    manifest, point = route.find_point()
    resolve_end = partial(
        resolve_target, route.repository, _END, snapshot_id=manifest.snapshot_id, source_cluster=source.source_cluster
    )
    _check_later_changes(output, source, manifest, resolve_end)
    print_point(output, point)
    with _suggest_earlier_snapshot(output, point):
        _restore_into_directories(output, route.repository, manifest, point, local, options)


def _check_later_changes(
    output: Output, source: Source, manifest: Manifest, resolve_end: Callable[[], ResolvedTarget]
) -> None:
    """Refuse `latest` if it would leave out archived changes. An id asks for the snapshot alone, and gets a warning."""
    try:
        if manifest.complete and source.target is None:
            check_no_later_changes(manifest, resolve_end())
    except QuiesceError as error:
        later_changes = reasons.later_changes_exist, reasons.outside_recovery_window, reasons.several_clusters
        if source.snapshot == LATEST or not is_error(error, *later_changes, DamagedObject):
            raise
        output.print_message("Warning: this leaves out the archived changes after the snapshot. See `--at end`.")


@contextmanager
def _suggest_earlier_snapshot(output: Output, point: ResolvedTarget | None) -> Iterator[None]:
    """If the block meets damage in the snapshot of a point, name another way to the same position."""
    try:
        yield
    except DamagedObject as damage:
        if point and point.fallback_snapshot_id and not is_error(damage, reasons.archive_damaged):
            command = f"quiesce restore {point.fallback_snapshot_id} --at {ChangePosition.from_message(point.position)}"
            output.print_message(
                f"An earlier snapshot gives the same state, unless it needs this object too: `{command}`, with the "
                "same other options."
            )
        raise


def _parse_member_options(members: tuple[str, ...]) -> dict[int, str]:
    try:
        return parse_members("--member", ",".join(members))
    except InvalidConfiguration as error:
        raise click.UsageError(error.fields["detail"]) from error


def _fetch_waiting_members(cluster: str, wait: DaemonStartWait) -> dict[int, str]:
    """Return the members of the new cluster, as the first node at these addresses has them in its configuration.

    If a node has finished an earlier restore, they are the members of its cluster.

    Raises:
        NotAwaitingRestore: the node has data that no restore has loaded.
        Unavailable: it does not answer. A restore needs all nodes.
    """
    addresses = split_addresses(cluster)
    address = addresses[0]
    client = connect_cluster(cluster)
    restored = (status for status in _fetch_statuses(client, addresses) if status.HasField("restored_by"))
    status = next(restored, None) or wait.call(partial(client.admin.status, address)).proto
    if status.serving != SERVING_STATE_AWAITING_RESTORE and not status.HasField("restored_by"):
        raise reasons.not_awaiting_restore(node_id=status.node_id, address=address)
    if not status.members:
        raise click.UsageError(f"The node at {address} has no `members` setting. Give --member for each node.")
    return parse_members(
        "members", {member.node_id: f"{member.address}@{member.internal_port}" for member in status.members}
    )


def _connect_to_members(members: dict[int, str], coordinator: str) -> Client:
    addresses = list(map(to_client_address, members.values()))
    return Client(addresses, timeout=TIMEOUT_S, follow_primary=False, **find_credentials(coordinator))


def _wait_for_members(client: Client, addresses: list[str], wait: DaemonStartWait) -> None:
    """Wait until all members listen. The coordinator reports errors, because only it must be able to reach them."""
    with suppress(QuiesceError):
        for address in addresses:
            wait.call(partial(client.admin.status, address))


def _fetch_statuses(client: Client, addresses: Iterable[str]) -> list[NodeStatus]:
    """Return the statuses of the nodes that answer."""
    statuses = []
    for address in addresses:
        with suppress(QuiesceError):
            statuses.append(client.admin.status(address, timeout=_STATUS_TIMEOUT_S).proto)
    return statuses


def _find_earlier_restore(output: Output, statuses: list[NodeStatus]) -> RestoreNodeRequest | None:
    """Return the request of a restore that only some of these nodes have finished, and tell the user about it."""
    finished = [status for status in statuses if status.HasField("restored_by")]
    if not finished or not any(finished[0].cluster_id in status.prepared_cluster_ids for status in statuses):
        return None
    request = finished[0].restored_by
    state = describe_partial_cluster([status.node_id for status in finished], len(request.members))
    output.print_message(f"Continuing the earlier restore from snapshot {request.snapshot_id}. {state}.")
    return request


def _select_earlier_point(source: Source, earlier: RestoreNodeRequest) -> Source:
    """Return the source in which `latest`, `end` and a relative time mean what they meant for the earlier restore.

    An id or a fixed time stays as it is. If it means another state, the coordinator refuses it.
    """
    if source.snapshot not in (LATEST, earlier.snapshot_id):
        return source
    target = source.target
    is_latest = target is None and source.snapshot == LATEST
    if is_latest or target == _END or has_relative_time():
        target = RecoveryTarget(position=earlier.until) if earlier.HasField("until") else None
    return replace(source, snapshot=earlier.snapshot_id, source_cluster="", target=target)


@contextmanager
def _explain_cluster_state_after_failure(output: Output, client: Client, addresses: list[str]) -> Iterator[None]:
    """If the block fails, say whether a cluster serves. Nodes may have finished although the command has failed."""
    try:
        yield
    except (QuiesceError, KeyboardInterrupt) as error:
        if not is_error(error, *_ERRORS_WITH_STATE):
            output.print_message(_describe_cluster_state(_fetch_statuses(client, addresses), len(addresses)))
        raise


def _describe_cluster_state(statuses: list[NodeStatus], member_count: int) -> str:
    finished_ids = [status.node_id for status in statuses if status.cluster_id]
    waiting_count = len(statuses) - len(finished_ids)
    if len(finished_ids) == member_count:
        return "All nodes have finished, so the new cluster serves. Check it with `quiesce status`."
    if 2 * len(finished_ids) <= member_count < 2 * (member_count - waiting_count):
        state = "Some nodes do not answer, so the new cluster may serve. Check it with `quiesce status`"
    elif finished_ids:
        state = describe_partial_cluster(finished_ids, member_count)
    else:
        state = "The restore has not finished, and no new cluster serves"
    return f"{state}. The nodes keep their downloads: do not empty them, and run the same command again to continue."


def _suggest_other_repositories(output: Output, coordinator: str, repository: str) -> None:
    """Name the other repositories of the coordinator. None is chosen automatically, because a copy may be older."""
    with suppress(QuiesceError):
        for name in connect_coordinator(coordinator, TIMEOUT_S).snapshot_records.list_repositories():
            if name != (repository or DEFAULT_REPOSITORY):
                output.print_message(f"Repository {name} may have a copy. To restore from it, use --repository {name}")


def _restore_into_directories(
    output: Output,
    repository: Repository,
    manifest: Manifest,
    point: ResolvedTarget | None,
    local: _LocalCluster,
    options: RestoreOptions,
) -> None:
    from quiesce_core.repository.snapshots.restore_check import check_restorable
    from quiesce_node.data_directory import require_identity
    from quiesce_node.offline.cluster_layout import build_layout
    from quiesce_node.offline.restore import check_restore_directory, restore_local_cluster

    # Other users of this machine must not read the records.
    os.umask(0o077)
    data = local.data
    node_count = local.node_count
    protection = repository.protection
    # The new cluster gets its own repository, because the old one may hold the last good copy.
    layout = build_layout(
        data, host=local.host, first_port=local.first_port, nodes=node_count, repository="", name=manifest.cluster_name
    )
    # Staging needs nothing else: `quiesce up` creates a certificate authority for each directory.
    exclusions = RestoreExclusions(users=options.staging, staging=options.staging)
    exclusions.MergeFrom(options.exclusions)
    plan = RestorePlan(with_users=manifest.user_table is not None and not exclusions.users, staging=options.staging)
    until = point and ChangePosition.from_message(point.position)
    result_json: dict[str, Any] = {
        "cluster_name": layout.cluster_name,
        "data": str(data),
        "members": layout.members,
        "coordinator": layout.coordinator,
        "protection": protection.to_message(),
    }
    new_cluster = f"Cluster {layout.cluster_name} of {format_amount(node_count, 'nodes')}"
    if options.dry_run:
        check_restore_directory(data)
        summary = RestoreSummary(
            manifest, check_restorable(repository, manifest, exclusions, until), point, options, plan
        )
        lines = [f"{summary.format_headline()}.", f"{new_cluster} would be created in {data}."]
    else:
        with _explain_local_failure(output, data), ExitStack() as stack:
            bars = StagedProgress(output, stack)
            report = restore_local_cluster(
                data,
                repository,
                manifest.snapshot_id,
                layout,
                lambda progress: show_restore_progress(bars, progress, node_count=node_count),
                exclusions=exclusions,
                until=until,
                workers=local.workers,
            )
        summary = RestoreSummary(manifest, report.manifest, point, options, plan)
        new_id = require_identity(data / "node-1").cluster_id
        result_json |= {"cluster_id": new_id, "index": report.index, "term": report.term}
        lines = [
            f"{summary.format_headline()}, read back and compared.",
            f"{new_cluster} created in {data}.",
            f"Start it: quiesce up --data {shlex.quote(str(data))}",
        ]
    lines += [
        f"It gets a new certificate authority, and backs up to {layout.repository}.",
        *summary.format_lines(),
        f"Protection of the repository: {format_protection(protection.encrypted, protection.lock_days)}.",
    ]
    output.print_result(summary.to_json() | result_json, "\n".join(lines))


@contextmanager
def _explain_local_failure(output: Output, directory: Path) -> Iterator[None]:
    """If the block fails and leaves downloads in the directory, say how to continue."""
    from quiesce_node.offline.cluster_layout import RESTORE_MARKER

    try:
        yield
    except (QuiesceError, KeyboardInterrupt) as error:
        is_refused = is_error(error, reasons.directory_in_use, reasons.directory_not_empty)
        if not is_refused and os.path.lexists(directory / RESTORE_MARKER):
            output.print_message(
                f"No cluster was created. The downloads stay in {directory}: run the same command again to continue, "
                "or delete that directory."
            )
        raise


def _get_snapshot(output: Output, source: Source, snapshot_id: str, **options: Any) -> SnapshotDetails:
    """Call `Snapshots.get`. The coordinator may have to read every manifest and a change file, over a slow link."""

    def get_within(timeout_s: float) -> SnapshotDetails:
        snapshots = connect_coordinator(source.coordinator, timeout_s).snapshots
        return snapshots.get(snapshot_id, repository=source.repository, **options).proto

    deadline_s = time.monotonic() + LONG_TIMEOUT_S
    try:
        return get_within(LONG_TIMEOUT_S)
    except NoAnswer as error:
        if error.never_sent or time.monotonic() < deadline_s:
            raise
        output.print_message(
            f"The coordinator has not found the recovery point within {format_duration(LONG_TIMEOUT_S)}. Its link to "
            f"the repository may be slow, so this command waits for up to {format_duration(_SLOW_LINK_TIMEOUT_S)} more."
        )
        return get_within(_SLOW_LINK_TIMEOUT_S)


def _restore_into_waiting_nodes(
    output: Output, source: Source, members: dict[int, str], options: RestoreOptions, wait: DaemonStartWait
) -> None:
    snapshots = connect_coordinator(source.coordinator, _SLOW_LINK_TIMEOUT_S).snapshots
    get_snapshot = partial(_get_snapshot, output, source)
    node_client = partial(_connect_to_members, members, source.coordinator)
    addresses = list(map(to_client_address, members.values()))
    with node_client() as client:
        statuses = _fetch_statuses(client, addresses)
        earlier_request = _find_earlier_restore(output, statuses)
        was_attempted = any(status.HasField("restored_by") or status.prepared_cluster_ids for status in statuses)
        if earlier_request is None and was_attempted:
            # Perhaps only a node that is still starting can show that an earlier restore is unfinished.
            _wait_for_members(client, addresses, wait)
            statuses = _fetch_statuses(client, addresses)
            earlier_request = _find_earlier_restore(output, statuses)
    if earlier_request is not None:
        source = _select_earlier_point(source, earlier_request)
        options = replace(options, target=source.target)
    try:
        details = wait.call(
            lambda: get_snapshot(source.snapshot, source_cluster=source.source_cluster, at=source.target)
        )
    except QuiesceError as error:
        if is_error(error, reasons.cluster_awaits_restore, DeadlineExceeded, Unavailable):
            output.print_message(_LOGIN_CHECK_HINT)
        elif is_error(error, UnknownSnapshot, RepositoryUnusable):
            _suggest_other_repositories(output, source.coordinator, source.repository)
        raise
    manifest = decode_manifest(details.manifest)
    point = details.point if details.HasField("point") else None
    if earlier_request is None:
        with node_client() as client:
            _wait_for_members(client, addresses, wait)
        get_end = partial(get_snapshot, manifest.snapshot_id, source_cluster=source.source_cluster, at=_END)
        _check_later_changes(output, source, manifest, lambda: get_end().point)
    print_point(output, point)
    until = point and ChangePosition.from_message(point.position)
    has_changes = until is not None and until != ChangePosition(manifest.log_position.index)
    arguments: dict[str, Any] = {
        "until": until if has_changes else None,
        "repository": source.repository,
        "exclude_databases": options.exclusions.databases,
        "exclude_indexes": options.exclusions.indexes,
        "exclude_users": options.exclusions.users,
        "staging": options.staging,
        "standby": options.standby,
    }
    if options.dry_run:
        plan = snapshots.plan_restore(manifest.snapshot_id, members, **arguments).proto
    else:
        with (
            node_client() as client,
            _explain_cluster_state_after_failure(output, client, addresses),
            _suggest_earlier_snapshot(output, point),
            _show_slowest_node(output) as show_progress,
        ):
            plan = snapshots.restore(
                manifest.snapshot_id, members, on_progress=lambda report: show_progress(report.proto), **arguments
            ).proto
    restored = decode_manifest(plan.point_manifest) if has_changes else manifest
    is_promoted = any(status.replication.role == CLUSTER_ROLE_PRIMARY for status in statuses)
    summary = RestoreSummary(manifest, restored, point, options, plan, is_promoted=options.standby and is_promoted)
    lines = [f"{summary.format_headline()} on each of {format_members(members)}.", *summary.format_lines()]
    if plan.staging and not manifest.authority_fingerprints:
        lines.append(
            "The snapshot names no certificate authority. Check that staging does not trust the old cluster's."
        )
    lines.append(f"Protection of the repository: {format_snapshot_protection(details.summary)}.")
    output.print_result(summary.to_json(), "\n".join(lines), members=members, protection=details.summary.protection)


@contextmanager
def _show_slowest_node(output: Output) -> Iterator[Callable[[RestoreProgress], None]]:
    """Yield a function that takes the reports of all nodes. It shows the progress of the slowest, and all problems."""
    latest_by_node: dict[int, RestoreProgress] = {}
    waits = RepositoryWaitPrinter(output)

    def show_progress(progress: RestoreProgress) -> None:
        node_id = progress.node_id
        if progress.failure:
            latest_by_node.pop(node_id, None)
            output.print_message(f"Node {node_id} has failed: {progress.failure}", node_id=node_id)
            return
        waits.show(progress.repository_wait, f"Node {node_id} is waiting")
        latest_by_node[node_id] = progress
        slowest = min(latest_by_node.values(), key=attrgetter("step", "pages_done", "records_checked"))
        show_restore_progress(bars, slowest)

    with ExitStack() as stack:
        bars = StagedProgress(output, stack)
        yield show_progress
