"""quiesce restore: creates a new cluster from a snapshot or a point in time.

There are two modes. With --data, this process reads the repository and writes the nodes' data directories on this
machine. Otherwise a coordinator restores into "waiting nodes": empty nodes that were started to await a restore.
In both modes, `plan_restore` decides what is restored, and running the same command again resumes an interrupted
restore.
"""

import os
import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any

import click

from quiesce import models
from quiesce.addresses import format_members, parse_members, to_client_address
from quiesce.client import Client
from quiesce.client.connections import split_addresses
from quiesce.errors import (
    ArchiveDamaged,
    AwaitingRestore,
    ClusterAwaitsRestore,
    DamagedObject,
    DeadlineExceeded,
    DirectoryInUse,
    DirectoryNotEmpty,
    InvalidConfiguration,
    NodeNotPrepared,
    NotAwaitingRestore,
    QuiesceError,
    RepositoryUnusable,
    RestoreDiffers,
    RestoreIncomplete,
    RestoreRunning,
    Unavailable,
    UnknownSnapshot,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount
from quiesce.v1.node_pb2 import (
    SERVING_STATE_AWAITING_RESTORE,
    NodeStatus,
    RestoreExclusions,
    RestorePlan,
    RestoreProgress,
)
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_cli.terminal.clients import DaemonStartWait, connect_cluster, connect_coordinator
from quiesce_cli.terminal.commands.access.restore_admin import log_in_after_restore
from quiesce_cli.terminal.completion import complete_snapshots
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter, show_restore_progress
from quiesce_cli.terminal.options import DIRECTORY, DURATION, FIRST_PORT, count_option, names_option
from quiesce_cli.terminal.output import Output, StagedProgress, pass_output
from quiesce_cli.terminal.repository_options import (
    UNRESOLVED_REPOSITORY,
    RepositoryOpener,
    add_bucket_time_option,
    key_file_option,
    refuse_unused_key_file,
    resolve_repository,
)
from quiesce_cli.terminal.restore_summary import RestoreSummary, describe_cluster_after_failure, print_plan
from quiesce_cli.terminal.source.files import is_snapshot_file, open_user_file
from quiesce_cli.terminal.source.options import add_point_options, pass_source, policy_option
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.target import (
    check_cluster_is_meant,
    cluster_option,
    coordinator_option,
    find_credentials,
    get_optional_timeout_s,
    get_timeout_s,
    prefer_ca_key,
    skip_address_resolution,
)
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.base.paths import build_past_address
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.restore_plan import PlannedRestore, plan_restore, plan_snapshot_restore
from quiesce_core.snapshot.manifest import LATEST, decode_manifest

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
@policy_option("Restore from this policy's backups. SNAPSHOT defaults to its latest snapshot.")
@click.option(
    "--repository",
    type=UNRESOLVED_REPOSITORY,
    metavar="NAME|ADDRESS",
    help="Repository to restore from. Without --data, it must be in the coordinator's configuration, and defaults to "
    "the one that reaches furthest.",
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
    help="Maximum number of processes that load the snapshot. 0 means one per CPU, up to 8. Only used with --data.",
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
    "--without-revocations",
    cls=AdvancedOption,
    is_flag=True,
    help="Also bring back the tokens, passwords, users and rights that were revoked after the recovery point.",
)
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
    without_revocations: bool,
    staging: bool,
    standby: bool,
    dry_run: bool,
    wait_ms: int,
    **local_options: Any,
) -> None:
    """Create a new cluster from a snapshot or a point in time.

    $ quiesce restore --at end

    SNAPSHOT is a snapshot id, a label, or `latest` for the newest snapshot that includes all databases. To restore to a
    point in time, use --at or --before.

    By default, the data is restored into empty nodes that are running and waiting for a restore. If the original hosts
    are lost, prepare new ones with `quiesce init --from-kit` first.

    To restore into a directory on this machine, specify --data and --repository, then start the cluster with
    `quiesce up`. If you use --data without --repository, SNAPSHOT must be a file written by `quiesce snapshots save`.

    Waiting nodes have no users, so the command authenticates with the ca.key that `quiesce init` left next to your
    context's CA certificate, or with QUIESCE_CERTIFICATES.

    To resume an interrupted restore, run the same command again.
    """
    source = source.select(LATEST if standby and snapshot is None else snapshot, *targets)
    if data and standby:
        raise click.UsageError(
            "--standby cannot be used with --data. Prepare standby nodes with `quiesce init --from-kit --standby`."
        )
    if data and members:
        raise click.UsageError("--data and --member cannot be used together.")
    # With --repository, SNAPSHOT is never a file name. With --data alone, no coordinator provides a repository.
    is_file = not source.repository and is_snapshot_file(source.snapshot, has_repository=not data)
    file = Path(source.snapshot) if is_file else None
    if file and (bucket_time is not None or source.source_cluster or source.policy):
        raise click.UsageError("--bucket-time, --source-cluster and --policy do not apply to a snapshot file.")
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

    request = RestoreSnapshotRequest(
        # The name of a file need not be valid UTF-8.
        snapshot_id="" if file else source.snapshot,
        source_cluster=source.source_cluster,
        policy=source.policy,
        at=source.target,
        exclusions=RestoreExclusions(
            databases=excluded_databases, indexes=excluded_indexes, users=without_users, revocations=without_revocations
        ),
        staging=staging,
        standby=standby,
    )
    if data:
        plan = (
            _plan_from_file(file, source, request) if file else _plan_from_address(output, source, bucket_time, request)
        )
        _restore_into_directories(output, request, plan, _LocalCluster(data, **local_options), dry_run=dry_run)
    elif file:
        # Open the file first, so that an OrientDB zip gets a specific error instead of a hint about options.
        open_user_file(file, source.passphrase_file, check_packs=False)
        raise click.UsageError(
            "A snapshot file cannot be restored into running nodes. Add --data to create the cluster on this machine, "
            "or start an empty cluster and recover each database into it (see `quiesce recover --help`)."
        )
    else:
        if not dry_run:
            check_cluster_is_meant(source.coordinator)
            if not members:
                check_cluster_is_meant(cluster)
        # Waiting nodes have no users, so they cannot check the token in the context.
        prefer_ca_key()
        wait = DaemonStartWait(output, wait_ms, _LOCAL_RESTORE_HINT)
        nodes = _parse_member_options(members) if members else _fetch_waiting_members(cluster, wait)
        # With --member, `cluster` may still refer to the old cluster.
        given_addresses = ",".join(map(to_client_address, nodes.values())) if members else split_addresses(cluster)[0]
        if source.repository:
            ctx = click.get_current_context()
            resolve = partial(resolve_repository, ctx, source.repository, RepositoryOpener.COORDINATOR)
            request.repository = wait.call(resolve)
        _restore_into_waiting_nodes(output, source.coordinator, request, nodes, given_addresses, wait, dry_run=dry_run)


def _plan_from_file(file: Path, source: Source, request: RestoreSnapshotRequest) -> PlannedRestore:
    point = open_user_file(file, source.passphrase_file)
    return plan_snapshot_restore(point.repository, point.manifest, request, nodes=())


def _plan_from_address(
    output: Output, source: Source, bucket_time: str | None, request: RestoreSnapshotRequest
) -> PlannedRestore:
    address = resolve_repository(click.get_current_context(), source.repository, RepositoryOpener.COMMAND)
    repository = open_repository(build_past_address(address, bucket_time) if bucket_time else address)
    # All directories are created together, so no node can have finished an earlier restore.
    return plan_restore(
        {repository.location: repository}, request, nodes=(), earlier=None, on_wait=output.print_message
    )


@contextmanager
def _suggest_earlier_snapshot(output: Output, plan: RestorePlan) -> Iterator[None]:
    """If the block fails on a damaged snapshot, suggest reaching the same position from an earlier snapshot."""
    try:
        yield
    except DamagedObject as damage:
        point = plan.point
        if point.fallback_snapshot_id and not isinstance(damage, ArchiveDamaged):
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
    try:
        status = next(restored, None) or wait.call(partial(client.admin.status, address)).proto
    except AwaitingRestore, ClusterAwaitsRestore:
        # A waiting node tells its status to every caller who has a certificate.
        raise click.UsageError(
            "Nothing was restored. The waiting nodes have no users, so they cannot verify your token. Use the context "
            "that `quiesce init` created, or set QUIESCE_CERTIFICATES to a daemon's certificate directory."
        ) from None
    if status.serving != SERVING_STATE_AWAITING_RESTORE and not status.HasField("restored_by"):
        raise NotAwaitingRestore(node_id=status.node_id, address=address)
    if not status.members:
        raise click.UsageError(f"The node at {address} has no `members` setting. Specify each node with --member.")
    return parse_members(
        "members", {member.node_id: f"{member.address}@{member.internal_port}" for member in status.members}
    )


def _fetch_statuses(client: Client, addresses: Iterable[str]) -> list[NodeStatus]:
    """Return the statuses of the reachable nodes."""
    statuses = []
    for address in addresses:
        with suppress(QuiesceError):
            statuses.append(client.admin.status(address, timeout=get_optional_timeout_s()).proto)
    return statuses


def _restore_into_directories(
    output: Output, request: RestoreSnapshotRequest, plan: PlannedRestore, local: _LocalCluster, *, dry_run: bool
) -> None:
    """Restore a cluster into `local.data` on this machine, and print a summary. A dry run only performs the checks.

    This creates each node's data directory, but starts no daemons: the user runs `quiesce up` afterwards.
    """
    from quiesce_core.repository.snapshots.restore_check import check_restorable
    from quiesce_node.data_directory import require_identity
    from quiesce_node.offline.cluster_layout import build_layout
    from quiesce_node.offline.restore import check_restore_directory, restore_local_cluster

    # Other users of this machine must not read the records.
    os.umask(0o077)
    data = local.data
    node_count = local.node_count
    plan_message = plan.to_message()
    print_plan(output, plan_message, node_count)
    # The new cluster gets its own repository, because the old one may hold the last good copy.
    name = plan.snapshot.cluster_name
    layout = build_layout(
        data, host=local.host, first_port=local.first_port, nodes=node_count, repository="", name=name
    )

    result_json: dict[str, Any] = {
        "cluster_name": layout.cluster_name,
        "data": str(data),
        "members": layout.members,
        "coordinator": layout.coordinator,
    }
    new_cluster = f"Cluster {layout.cluster_name} of {format_amount(node_count, 'nodes')}"
    if dry_run:
        check_restore_directory(data)
        with _suggest_earlier_snapshot(output, plan_message):
            restored = check_restorable(plan.repository, plan.snapshot, plan.exclusions, plan.until)
        summary = RestoreSummary(request, plan_message, restored, dry_run=True)
        lines = [f"{summary.format_headline()}.", f"{new_cluster} would be created in {data}."]
    else:
        with (
            _suggest_earlier_snapshot(output, plan_message),
            _explain_local_failure(output, data),
            ExitStack() as stack,
        ):
            bars = StagedProgress(output, stack)
            report = restore_local_cluster(
                data,
                plan.repository,
                plan.snapshot.snapshot_id,
                layout,
                lambda progress: show_restore_progress(bars, progress, node_count=node_count),
                exclusions=plan.exclusions,
                until=plan.until,
                workers=local.workers,
            )
        summary = RestoreSummary(request, plan_message, report.manifest, dry_run=False)
        new_id = require_identity(data / "node-1").cluster_id
        result_json |= {"cluster_id": new_id, "index": report.index, "term": report.term}
        lines = [
            f"{summary.format_headline()}, read back and compared.",
            f"{new_cluster} created in {data}.",
            f"Start it: quiesce up --data {shlex.quote(str(data))}",
        ]

    lines.append(f"The new cluster gets a new certificate authority, and backs up to {layout.repository}.")
    if plan_message.protection.encrypted:
        lines.append("That repository must be encrypted too, so create it first. See `quiesce repository init --help`.")
    lines += [*summary.format_lines(), summary.format_protection()]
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
                f"No cluster was created. The downloaded data is kept in {directory}, as far as there was free space. "
                "Run the same command again to continue, or delete that directory."
            )
        raise


def _restore_into_waiting_nodes(
    output: Output,
    coordinator: str,
    request: RestoreSnapshotRequest,
    members: dict[int, str],
    given_addresses: str,
    wait: DaemonStartWait,
    *,
    dry_run: bool,
) -> None:
    """Have the coordinator restore into the empty nodes `members`, and print a summary. A dry run only plans.

    `given_addresses` is where this machine reaches the new cluster, which may be a tunnel to one of its nodes.
    """
    snapshots = connect_coordinator(coordinator).snapshots
    addresses = list(map(to_client_address, members.values()))
    arguments: dict[str, Any] = {
        "repository": request.repository,
        "source_cluster": request.source_cluster,
        "policy": request.policy,
        "at": request.at if request.HasField("at") else None,
        "exclude_databases": request.exclusions.databases,
        "exclude_indexes": request.exclusions.indexes,
        "exclude_users": request.exclusions.users,
        "exclude_revocations": request.exclusions.revocations,
        "staging": request.staging,
        "standby": request.standby,
    }
    # Empty until the coordinator has sent the plan, which it does before any node starts.
    plan = RestorePlan()

    def accept_plan(received: RestorePlan) -> None:
        plan.CopyFrom(received)
        print_plan(output, plan, len(members))

    def call_when_ready(method: Callable[..., models.RestorePlan], **options: Any) -> RestorePlan:
        return wait.call(partial(method, request.snapshot_id, members, **arguments, **options)).proto

    try:
        if dry_run:
            accept_plan(call_when_ready(snapshots.plan_restore))
        else:
            with _suggest_earlier_snapshot(output, plan), _show_slowest_node(output, accept_plan) as on_progress:
                plan.CopyFrom(call_when_ready(snapshots.restore, on_progress=on_progress))
    except (QuiesceError, KeyboardInterrupt) as error:
        if not plan.snapshot_id:
            _explain_planning_failure(output, error, coordinator, request.repository)
        elif not isinstance(error, _ERRORS_WITH_STATE):
            # Nodes may have finished regardless.
            with Client(
                addresses, timeout=get_timeout_s(), follow_primary=False, **find_credentials(coordinator)
            ) as client:
                statuses = _fetch_statuses(client, addresses)
            # From this machine, a member's address may lead to an unrelated cluster.
            own_statuses = [
                status
                for status in statuses
                if not status.cluster_id or status.restored_by.snapshot_id == plan.snapshot_id
            ]
            output.print_message(describe_cluster_after_failure(own_statuses, len(members)))
        raise

    restored = decode_manifest(plan.point_manifest) if plan.point_manifest else None
    summary = RestoreSummary(request, plan, restored, dry_run=dry_run)
    lines = [f"{summary.format_headline()} on each of {format_members(members)}.", *summary.format_lines()]
    if plan.staging and not summary.snapshot.authority_fingerprints:
        lines.append(
            "The snapshot does not record its certificate authority. "
            "Make sure that the staging cluster does not trust the original cluster's authority."
        )
    lines.append(summary.format_protection())
    # A standby that replicates the primary's users cannot have a user of its own.
    if not dry_run and not (request.standby and plan.with_users):
        lines += log_in_after_restore(output, given_addresses)
    output.print_result(summary.to_json(), "\n".join(lines), members=members)


def _explain_planning_failure(output: Output, error: BaseException, coordinator: str, repository: str) -> None:
    """Print a hint, if one applies, for an error that occurred before any node started."""
    if isinstance(error, ClusterAwaitsRestore | DeadlineExceeded | Unavailable):
        output.print_message(_LOGIN_CHECK_HINT)
    elif repository and isinstance(error, UnknownSnapshot | RepositoryUnusable):
        with suppress(QuiesceError):
            for name in connect_coordinator(coordinator).snapshot_records.list_repositories():
                if name != repository:
                    hint = f"Repository {name} may have a copy. To restore from it, use --repository {name}"
                    output.print_message(hint)


@contextmanager
def _show_slowest_node(
    output: Output, on_plan: Callable[[RestorePlan], None]
) -> Iterator[Callable[[models.RestoreProgress], None]]:
    """Yield a progress callback for all nodes. It shows the slowest node's progress, and every failure or wait."""
    latest_by_node: dict[int, RestoreProgress] = {}
    waits = RepositoryWaitPrinter(output)

    def show_progress(update: models.RestoreProgress) -> None:
        progress = update.proto
        if progress.HasField("plan"):
            on_plan(progress.plan)
            return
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
