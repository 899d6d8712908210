"""quiesce restore: creates a new cluster from a snapshot or a point in time.

There are two modes. With --data, this process reads the repository and writes the nodes' data directories on this
machine. Otherwise a coordinator restores into "waiting nodes": empty nodes that were started to await a restore.
In both modes, running the same command again resumes an interrupted restore.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any

import click

from quiesce.addresses import format_members, parse_members, to_client_address
from quiesce.client import Client
from quiesce.client.connections import split_addresses
from quiesce.errors import (
    ArchiveDamaged,
    ClusterAwaitsRestore,
    DamagedObject,
    DeadlineExceeded,
    DirectoryInUse,
    DirectoryNotEmpty,
    InvalidConfiguration,
    LaterChangesExist,
    NodeNotPrepared,
    NotAwaitingRestore,
    OutsideRecoveryWindow,
    QuiesceError,
    RepositoryUnusable,
    RestoreDiffers,
    RestoreIncomplete,
    RestoreRunning,
    SeveralClusters,
    Unavailable,
    UnknownSnapshot,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount, format_protection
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
from quiesce_cli.terminal.commands.access.restore_admin import log_in_after_restore
from quiesce_cli.terminal.completion import complete_snapshots
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter, format_snapshot_protection, show_restore_progress
from quiesce_cli.terminal.options import (
    DIRECTORY,
    DURATION,
    FIRST_PORT,
    UNRESOLVED_REPOSITORY,
    RepositoryOpener,
    add_bucket_time_option,
    cluster_option,
    coordinator_option,
    count_option,
    find_credentials,
    get_timeout_s,
    key_file_option,
    names_option,
    prefer_ca_key,
    refuse_unused_key_file,
    resolve_repository,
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
from quiesce_core.snapshot.short_ids import list_matching_ids

_STATUS_TIMEOUT_S = 2.0
_END = RecoveryTarget(end=True)
# The messages of these errors already describe the state of the nodes.
_ERRORS_WITH_STATE = (
    RestoreIncomplete,
    RestoreDiffers,
    RestoreRunning,
    NotAwaitingRestore,
    NodeNotPrepared,
)
_LOCAL_RESTORE_HINT = "To restore on this machine without running daemons, add --data DIRECTORY."
_LOGIN_CHECK_HINT = (
    "Nothing was restored. With TLS, the coordinator cannot verify user tokens while its cluster is down. Run this "
    "command on a node or coordinator host, with QUIESCE_CERTIFICATES set to that daemon's certificate directory."
)


@dataclass(frozen=True, slots=True)
class _LocalCluster:
    """The options for restoring into local directories with `--data`."""

    data: Path
    node_count: int
    host: str
    first_port: int
    workers: int


@click.command("restore")
@click.argument("snapshot", type=NAME_OR_FILE, required=False, shell_complete=complete_snapshots)
@add_point_options
@click.option(
    "--repository",
    type=UNRESOLVED_REPOSITORY,
    metavar="NAME|ADDRESS",
    help="Repository to restore from. Without --data, it must be in the coordinator's configuration.",
)
@click.option(
    "--data",
    type=DIRECTORY,
    is_eager=True,
    callback=skip_address_resolution,
    help="Restore into this new local directory. Start the restored cluster with `quiesce up --data`.",
)
@key_file_option()
@add_bucket_time_option
@count_option(
    "--nodes",
    "node_count",
    cls=AdvancedOption,
    type=click.IntRange(1, 7),
    default=3,
    help="Number of nodes in the restored cluster. Only used with --data.",
)
@click.option(
    "--host",
    cls=AdvancedOption,
    default="127.0.0.1",
    show_default=True,
    help="Address that the restored nodes will listen on. Only used with --data.",
)
@click.option(
    "--first-port",
    cls=AdvancedOption,
    type=FIRST_PORT,
    metavar="PORT",
    default=7100,
    show_default=True,
    help="Port for the coordinator. Nodes listen on PORT+1, PORT+2 and so on, and use their own port plus 10000 for "
    "peer traffic. Only used with --data.",
)
@click.option(
    "--workers",
    cls=AdvancedOption,
    type=click.IntRange(0, 64),
    metavar="COUNT",
    default=0,
    help="Number of processes that load the snapshot (default: one per CPU, up to 4). Only used with --data.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    cls=AdvancedOption,
    metavar="ID=HOST:PORT",
    help="Node to restore into (default: all nodes in the `members` setting). Can be repeated.",
)
@names_option("--without-database", "excluded_databases", help="Do not restore this database. Can be repeated.")
@click.option(
    "--without-index",
    "excluded_indexes",
    multiple=True,
    metavar="DB/INDEX",
    help="Do not restore this index, for example shop/Person.name. Can be repeated.",
)
@click.option("--without-users", is_flag=True, help="Do not restore users, passwords or tokens.")
@click.option(
    "--staging",
    is_flag=True,
    help="Create a staging copy that does not share users or a certificate authority with the original cluster.",
)
@click.option(
    "--standby",
    cls=AdvancedOption,
    is_flag=True,
    help="Create a read-only standby that keeps applying the primary's archived changes.",
)
@click.option(
    "--dry-run", is_flag=True, help="Run the checks and show what would be restored, without writing anything."
)
@click.option(
    "--wait",
    "wait_ms",
    cls=AdvancedOption,
    type=DURATION,
    default="1m",
    show_default=True,
    help="How long to wait for nodes and coordinators that are still starting.",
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
    """Create a new cluster from a snapshot or a point in time.

    $ quiesce restore --at end

    SNAPSHOT is a snapshot id, or `latest` for the newest snapshot that includes all databases. To restore to a point
    in time, use --at or --before.

    By default, the data is restored into empty nodes that are running and waiting for a restore. If the original hosts
    are lost, prepare new ones with `quiesce init --from-kit` first.

    To restore into a directory on this machine, specify --data and --repository, then start the cluster with
    `quiesce up`. If you use --data without --repository, SNAPSHOT must be a file written by `quiesce snapshots save`.

    Waiting nodes have no users, so the command authenticates with the ca.key that `quiesce init` left next to your
    context's CA certificate, or with QUIESCE_CERTIFICATES.

    To resume an interrupted restore, run the same command again.
    """
    if standby and not targets:
        # A standby keeps following the archive, so by default it starts at the latest archived change.
        targets = [_END]
    source = source.select(snapshot, *targets)

    if data and standby:
        raise click.UsageError(
            "--standby cannot be used with --data. Prepare standby nodes with `quiesce init --from-kit --standby`."
        )
    if data and members:
        raise click.UsageError("--data and --member cannot be used together.")
    # With --repository, SNAPSHOT is always an id and never a file name.
    file = None if source.repository else source.file
    if file and (bucket_time is not None or source.source_cluster):
        raise click.UsageError("--bucket-time and --source-cluster do not apply to a snapshot file.")
    if data and not (source.repository or file):
        raise click.UsageError("--data requires either --repository ADDRESS or a snapshot file to restore from.")
    if data is None or file:
        # The coordinator uses its own keys, and a snapshot file uses a passphrase.
        refuse_unused_key_file("--data and --repository")
    if data is None and bucket_time is not None:
        raise click.UsageError(
            "--bucket-time requires --data. To restore into running nodes, add the `bucket-time` parameter to the "
            "repository address in the coordinator's configuration."
        )
    if any("/" not in index for index in excluded_indexes):
        raise click.UsageError("--without-index must have the form DATABASE/INDEX, such as shop/Person.name.")

    exclusions = RestoreExclusions(databases=excluded_databases, indexes=excluded_indexes, users=without_users)
    options = RestoreOptions(exclusions, staging=staging, dry_run=dry_run, target=source.target, standby=standby)
    local = _LocalCluster(data, **local_options) if data else None
    # A file or a repository address is read by this process. Otherwise, the coordinator runs the restore.
    if file:
        _restore_from_file(output, file, source.passphrase_file, local, options)
    elif local:
        address = resolve_repository(click.get_current_context(), source.repository, RepositoryOpener.COMMAND)
        source = replace(source, repository=build_past_address(address, bucket_time) if bucket_time else address)
        _restore_from_address(output, source, local, options)
    else:
        # Waiting nodes have no users, so they cannot check the token in the context.
        prefer_ca_key()
        wait = DaemonStartWait(output, wait_ms, _LOCAL_RESTORE_HINT)
        nodes = _parse_member_options(members) if members else _fetch_waiting_members(cluster, wait)
        if source.repository:
            ctx = click.get_current_context()
            resolve = partial(resolve_repository, ctx, source.repository, RepositoryOpener.COORDINATOR)
            source = replace(source, repository=wait.call(resolve))
        _restore_into_waiting_nodes(output, source, nodes, options, wait)


def _restore_from_file(
    output: Output, file: Path, passphrase_file: Path | None, local: _LocalCluster | None, options: RestoreOptions
) -> None:
    # Open the file first, so that an OrientDB zip gets a specific error instead of a hint about options.
    point = open_user_file(file, passphrase_file, check_packs=local is not None)
    if local is None:
        raise click.UsageError(
            "A snapshot file cannot be restored into running nodes. Add --data to create the cluster on this machine, "
            "or start an empty cluster and recover each database into it (see `quiesce recover --help`)."
        )
    _restore_into_directories(output, point.repository, point.manifest, point=None, local=local, options=options)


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
    """Guard against silently losing the changes that were archived after the snapshot.

    If such changes exist, `latest` is rejected. An explicit snapshot id only gets a warning, because the user asked
    for exactly that snapshot. `resolve_end` returns the last recovery point in the archive.
    """
    try:
        if manifest.complete and source.target is None:
            check_no_later_changes(manifest, resolve_end())
    except QuiesceError as error:
        later_changes = LaterChangesExist, OutsideRecoveryWindow, SeveralClusters
        if source.snapshot == LATEST or not isinstance(error, (*later_changes, DamagedObject)):
            raise
        output.print_message(
            "Warning: this leaves out the changes archived after the snapshot. To include them, use `--at end`."
        )


@contextmanager
def _suggest_earlier_snapshot(output: Output, point: ResolvedTarget | None) -> Iterator[None]:
    """If the block fails on a damaged snapshot, suggest reaching the same position from an earlier snapshot."""
    try:
        yield
    except DamagedObject as damage:
        if point and point.fallback_snapshot_id and not isinstance(damage, ArchiveDamaged):
            command = f"quiesce restore {point.fallback_snapshot_id} --at {ChangePosition.from_message(point.position)}"
            output.print_message(
                "An earlier snapshot can restore the same data, unless it also depends on the damaged object. "
                f"Try `{command}`, keeping your other options."
            )
        raise


def _parse_member_options(members: tuple[str, ...]) -> dict[int, str]:
    try:
        return parse_members("--member", ",".join(members))
    except InvalidConfiguration as error:
        raise click.UsageError(error.fields["detail"]) from error


def _fetch_waiting_members(cluster: str, wait: DaemonStartWait) -> dict[int, str]:
    """Fetch the members of the new cluster, as a mapping from node id to address.

    If a node already finished an earlier restore, its membership is used. Otherwise the members come from the
    configuration of the first node in `cluster`, a comma-separated list of addresses.

    Raises:
        NotAwaitingRestore: the node contains data that did not come from a restore.
        Unavailable: the node is unreachable. A restore requires all nodes.
    """
    addresses = split_addresses(cluster)
    address = addresses[0]
    client = connect_cluster(cluster)
    restored = (status for status in _fetch_statuses(client, addresses) if status.HasField("restored_by"))
    status = next(restored, None) or wait.call(partial(client.admin.status, address)).proto
    if status.serving != SERVING_STATE_AWAITING_RESTORE and not status.HasField("restored_by"):
        raise NotAwaitingRestore(node_id=status.node_id, address=address)
    if not status.members:
        raise click.UsageError(f"The node at {address} has no `members` setting. Specify each node with --member.")
    return parse_members(
        "members", {member.node_id: f"{member.address}@{member.internal_port}" for member in status.members}
    )


def _connect_to_members(members: dict[int, str], coordinator: str) -> Client:
    addresses = list(map(to_client_address, members.values()))
    return Client(addresses, timeout=get_timeout_s(), follow_primary=False, **find_credentials(coordinator))


def _wait_for_members(client: Client, addresses: list[str], wait: DaemonStartWait) -> None:
    """Wait for all members to start. Errors are ignored, because only the coordinator has to reach the nodes."""
    with suppress(QuiesceError):
        for address in addresses:
            wait.call(partial(client.admin.status, address))


def _fetch_statuses(client: Client, addresses: Iterable[str]) -> list[NodeStatus]:
    """Return the statuses of the reachable nodes."""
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
    """Pin `latest`, `end` or a relative time to the recovery point that the interrupted restore used.

    An explicit id or absolute time is kept. If it selects a different point, the coordinator rejects it.
    """
    if source.snapshot != LATEST and not list_matching_ids(source.snapshot, [earlier.snapshot_id]):
        return source
    target = source.target
    is_latest = target is None and source.snapshot == LATEST
    if is_latest or target == _END or has_relative_time():
        target = RecoveryTarget(position=earlier.until) if earlier.HasField("until") else None
    return replace(source, snapshot=earlier.snapshot_id, source_cluster="", target=target)


@contextmanager
def _explain_cluster_state_after_failure(output: Output, client: Client, addresses: list[str]) -> Iterator[None]:
    """If the block fails, report whether the new cluster is running, because nodes may have finished regardless."""
    try:
        yield
    except (QuiesceError, KeyboardInterrupt) as error:
        if not isinstance(error, _ERRORS_WITH_STATE):
            output.print_message(_describe_cluster_state(_fetch_statuses(client, addresses), len(addresses)))
        raise


def _describe_cluster_state(statuses: list[NodeStatus], member_count: int) -> str:
    """Describe the new cluster after a failed restore. `statuses` includes only the reachable nodes."""
    finished_ids = [status.node_id for status in statuses if status.cluster_id]
    waiting_count = len(statuses) - len(finished_ids)
    if len(finished_ids) == member_count:
        return "All nodes have finished, and the new cluster is running. Check it with `quiesce status`."

    has_confirmed_quorum = 2 * len(finished_ids) > member_count
    # Unreachable nodes may have finished too.
    may_have_quorum = 2 * (member_count - waiting_count) > member_count
    if may_have_quorum and not has_confirmed_quorum:
        state = "Some nodes are unreachable, but the new cluster may be running. Check it with `quiesce status`"
    elif finished_ids:
        state = describe_partial_cluster(finished_ids, member_count)
    else:
        state = "The restore did not finish, and the new cluster is not running"
    return f"{state}. The nodes keep their downloads, so do not wipe them. Run the same command again to continue."


def _suggest_other_repositories(output: Output, coordinator: str, repository: str) -> None:
    """Suggest the coordinator's other repositories. There is no automatic fallback, because a copy may be older."""
    with suppress(QuiesceError):
        for name in connect_coordinator(coordinator).snapshot_records.list_repositories():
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
    """Restore a cluster into `local.data` on this machine, and print a summary. A dry run only performs the checks.

    This creates each node's data directory, but starts no daemons: the user runs `quiesce up` afterwards. If `point`
    is set, the archived changes up to that point are applied on top of the snapshot in `manifest`.
    """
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
    # A staging copy must share neither users nor a certificate authority with the original. Only the users need
    # to be excluded here, because `quiesce up` creates a new authority anyway.
    exclusions = RestoreExclusions(users=options.staging, staging=options.staging)
    exclusions.MergeFrom(options.exclusions)
    plan = RestorePlan(with_users=manifest.user_table is not None and not exclusions.users, staging=options.staging)
    until = ChangePosition.from_message(point.position) if point else None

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
        restored_manifest = check_restorable(repository, manifest, exclusions, until)
        summary = RestoreSummary(manifest, restored_manifest, point, options, plan)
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

    lines.append(f"The new cluster gets a new certificate authority, and backs up to {layout.repository}.")
    if protection.encrypted:
        lines.append("That repository must be encrypted too, so create it first. See `quiesce repository init --help`.")
    lines += [
        *summary.format_lines(),
        f"Protection of the repository: {format_protection(protection.encrypted, protection.lock_days)}.",
    ]
    output.print_result(summary.to_json() | result_json, "\n".join(lines))


@contextmanager
def _explain_local_failure(output: Output, directory: Path) -> Iterator[None]:
    """If the block fails and leaves downloaded data in the directory, explain how to resume."""
    from quiesce_node.offline.cluster_layout import RESTORE_MARKER

    try:
        yield
    except (QuiesceError, KeyboardInterrupt) as error:
        is_refused = isinstance(error, DirectoryInUse | DirectoryNotEmpty)
        if not is_refused and os.path.lexists(directory / RESTORE_MARKER):
            output.print_message(
                f"No cluster was created. The downloaded data is kept in {directory}. Run the same command again to "
                "continue, or delete that directory."
            )
        raise


def _fetch_recovery_point(output: Output, source: Source, wait: DaemonStartWait) -> SnapshotDetails:
    """Ask the coordinator which snapshot and position `source` selects. On failure, print a hint if one applies."""
    try:
        get_snapshot = partial(connect_coordinator(source.coordinator).snapshots.get, repository=source.repository)
        return wait.call(
            lambda: get_snapshot(source.snapshot, source_cluster=source.source_cluster, at=source.target).proto
        )
    except QuiesceError as error:
        if isinstance(error, ClusterAwaitsRestore | DeadlineExceeded | Unavailable):
            output.print_message(_LOGIN_CHECK_HINT)
        elif isinstance(error, UnknownSnapshot | RepositoryUnusable):
            _suggest_other_repositories(output, source.coordinator, source.repository)
        raise


def _restore_into_waiting_nodes(
    output: Output, source: Source, members: dict[int, str], options: RestoreOptions, wait: DaemonStartWait
) -> None:
    """Have the coordinator restore `source` into the empty nodes `members`, and print a summary.

    1. Ask the nodes whether an earlier restore finished on only some of them. If so, reuse its recovery point, because
       `latest` or `end` may have moved since, and all nodes must end up with the same data.
    2. Resolve `source` to a snapshot (`manifest`) and, for a point-in-time restore, an archive position (`point`).
    3. Run the restore. A dry run only requests the plan.
    """
    snapshots = connect_coordinator(source.coordinator).snapshots
    connect_nodes = partial(_connect_to_members, members, source.coordinator)
    addresses = list(map(to_client_address, members.values()))

    with connect_nodes() as client:
        statuses = _fetch_statuses(client, addresses)
        earlier_request = _find_earlier_restore(output, statuses)
        # A node reports `restored_by` if it finished a restore, and `prepared_cluster_ids` if it only began one.
        was_attempted = any(status.HasField("restored_by") or status.prepared_cluster_ids for status in statuses)
        if earlier_request is None and was_attempted:
            # The only evidence of an unfinished restore may be on a node that is still starting.
            _wait_for_members(client, addresses, wait)
            statuses = _fetch_statuses(client, addresses)
            earlier_request = _find_earlier_restore(output, statuses)
    if earlier_request is not None:
        source = _select_earlier_point(source, earlier_request)
        options = replace(options, target=source.target)

    details = _fetch_recovery_point(output, source, wait)
    manifest = decode_manifest(details.manifest)
    point = details.point if details.HasField("point") else None
    if earlier_request is None:
        with connect_nodes() as client:
            _wait_for_members(client, addresses, wait)
        # If changes were archived after the snapshot, reject `latest`, or warn if the user chose the snapshot by id.
        fetch_archive_end = partial(
            snapshots.get,
            manifest.snapshot_id,
            repository=source.repository,
            source_cluster=source.source_cluster,
            at=_END,
        )
        _check_later_changes(output, source, manifest, lambda: fetch_archive_end().proto.point)
    print_point(output, point)

    # Archived changes need to be replayed only if the recovery point is later than the snapshot.
    until = ChangePosition.from_message(point.position) if point else None
    replays_changes = until is not None and until != ChangePosition(manifest.log_position.index)
    arguments: dict[str, Any] = {
        "until": until if replays_changes else None,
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
            connect_nodes() as client,
            _explain_cluster_state_after_failure(output, client, addresses),
            _suggest_earlier_snapshot(output, point),
            _show_slowest_node(output) as show_progress,
        ):
            plan = snapshots.restore(
                manifest.snapshot_id, members, on_progress=lambda report: show_progress(report.proto), **arguments
            ).proto

    restored = decode_manifest(plan.point_manifest) if replays_changes else manifest
    # If this command is repeated, the standby that it created earlier may have been promoted in the meantime.
    is_promoted = any(status.replication.role == CLUSTER_ROLE_PRIMARY for status in statuses)
    summary = RestoreSummary(manifest, restored, point, options, plan, is_promoted=options.standby and is_promoted)
    lines = [f"{summary.format_headline()} on each of {format_members(members)}.", *summary.format_lines()]
    if plan.staging and not manifest.authority_fingerprints:
        lines.append(
            "The snapshot does not record its certificate authority. "
            "Make sure that the staging cluster does not trust the original cluster's authority."
        )
    lines.append(f"Protection of the repository: {format_snapshot_protection(details.summary)}.")
    # A standby that replicates the primary's users cannot have a user of its own.
    if not options.dry_run and not (options.standby and plan.with_users):
        lines += log_in_after_restore(output, ",".join(addresses))
    output.print_result(summary.to_json(), "\n".join(lines), members=members, protection=details.summary.protection)


@contextmanager
def _show_slowest_node(output: Output) -> Iterator[Callable[[RestoreProgress], None]]:
    """Yield a progress callback for all nodes. It shows the slowest node's progress, and every failure or wait."""
    latest_by_node: dict[int, RestoreProgress] = {}
    waits = RepositoryWaitPrinter(output)

    def show_progress(progress: RestoreProgress) -> None:
        node_id = progress.node_id
        if progress.failure:
            latest_by_node.pop(node_id, None)
            output.print_message(f"Node {node_id} failed: {progress.failure}", node_id=node_id)
            return
        waits.show(progress.repository_wait, f"Node {node_id} is waiting")
        latest_by_node[node_id] = progress
        slowest = min(latest_by_node.values(), key=attrgetter("step", "pages_done", "records_checked"))
        show_restore_progress(bars, slowest)

    with ExitStack() as stack:
        bars = StagedProgress(output, stack)
        yield show_progress
