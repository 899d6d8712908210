"""The command `quiesce restore`: restores a snapshot into a new cluster, in local directories or in waiting nodes."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

import click

from quiesce.addresses import format_members, parse_members
from quiesce.errors import DeadlineExceeded, InvalidConfiguration, InvalidRequest, Unavailable
from quiesce.text import escape_to_single_line, format_amount, format_protection
from quiesce.v1.node_pb2 import RestoreExclusions, RestoreProgress
from quiesce_core.base.paths import build_as_of_address
from quiesce_core.snapshot import Manifest, decode_manifest
from quiesce_core.snapshot.history import Lineage
from quiesce_core.snapshot.manifest import PolicyDocument
from quiesce_core.snapshot.omissions import NEVER_INCLUDED, describe_omissions
from quiesce_tools.cli.completion import complete_snapshots
from quiesce_tools.cli.formatting import format_snapshot_protection, show_restore_progress
from quiesce_tools.cli.options import (
    DIRECTORY,
    FIRST_PORT,
    NAMED_REPOSITORY,
    TIMEOUT_S,
    add_as_of_option,
    add_cluster_id_option,
    coordinator_option,
    skip_address_resolution,
)
from quiesce_tools.cli.output import Output, StagedProgress, pass_output
from quiesce_tools.json_forms import protection_to_json

_LOGIN_CHECK_HINT = (
    "Nothing was restored. With TLS, a coordinator cannot check the token of a user while its cluster is down. Run "
    "this command on the machine of a daemon, with QUIESCE_CERTIFICATES set to its certificate directory."
)


@click.command("restore")
@click.argument("snapshot_id", metavar="SNAPSHOT", shell_complete=complete_snapshots)
@click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    metavar="ADDRESS",
    help="Repository of the snapshot. With --member: its name in the coordinator's configuration.",
)
@click.option(
    "--data",
    type=DIRECTORY,
    is_eager=True,
    callback=skip_address_resolution,
    help="New directory for the cluster. `quiesce up --data` starts it.",
)
@add_as_of_option
@add_cluster_id_option
@click.option(
    "--nodes",
    "count",
    type=click.IntRange(1, 9),
    metavar="COUNT",
    default=3,
    show_default=True,
    help="With --data: number of nodes.",
)
@click.option(
    "--host", default="127.0.0.1", show_default=True, help="With --data: address on which the nodes will listen."
)
@click.option(
    "--first-port",
    type=FIRST_PORT,
    metavar="PORT",
    default=7100,
    show_default=True,
    help="With --data: port of the coordinator. The nodes use the next ports, and 10,000 more for each other.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar="ID=HOST:PORT",
    help="Node that was started with --await-restore. Repeatable.",
)
@click.option(
    "--without-database",
    "excluded_databases",
    multiple=True,
    metavar="NAME",
    help="Leave out this database. Repeatable.",
)
@click.option(
    "--without-index",
    "excluded_indexes",
    multiple=True,
    metavar="DB/INDEX",
    help="Leave out this index of a database. Repeatable.",
)
@coordinator_option
@pass_output
def restore_snapshot(
    output: Output,
    snapshot_id: str,
    repository: str | None,
    as_of: str | None,
    cluster_id: str,
    data: Path | None,
    count: int,
    host: str,
    first_port: int,
    coordinator: str,
    members: tuple[str, ...],
    excluded_databases: tuple[str, ...],
    excluded_indexes: tuple[str, ...],
) -> None:
    """Restore SNAPSHOT, or the `latest` one of all databases, into a new cluster.

    $ quiesce restore latest --repository /backups --data restored

    With --repository and --data, the command restores into directories on this machine, and `quiesce up` starts the
    cluster. With --member for each node, it restores into nodes that were started with --await-restore.
    """
    if bool(data) == bool(members):
        raise click.UsageError("Give --data with a new directory, or --member for each node that waits for a restore.")
    if data is not None and repository is None:
        raise click.UsageError("--data needs --repository with the address of the snapshots.")
    if data is None and as_of is not None:
        raise click.UsageError("--as-of needs --data. For --member, put the time into the coordinator's configuration.")
    if repository is not None and as_of is not None:
        repository = build_as_of_address(repository, as_of)
    if any("/" not in index for index in excluded_indexes):
        raise click.UsageError("--without-index needs the database, a slash and the index, such as shop/Person.name.")
    exclusions = RestoreExclusions(databases=excluded_databases, indexes=excluded_indexes)
    if data is not None and repository is not None:
        _restore_into_directories(
            output, snapshot_id, cluster_id, repository, data, count, host, first_port, exclusions
        )
    else:
        _restore_into_waiting_nodes(
            output, snapshot_id, cluster_id, repository or "", coordinator, _parse_member_options(members), exclusions
        )


def _parse_member_options(members: tuple[str, ...]) -> dict[int, str]:
    try:
        return parse_members("--member", ",".join(members))
    except InvalidConfiguration as error:
        raise click.UsageError(error.fields["detail"]) from error


def _restore_into_directories(
    output: Output,
    snapshot_id: str,
    cluster_id: str,
    repository: str,
    data: Path,
    node_count: int,
    host: str,
    first_port: int,
    exclusions: RestoreExclusions,
) -> None:
    from nodes.data_directory import require_identity
    from nodes.offline.cluster_layout import build_layout
    from nodes.offline.restore import restore_cluster
    from quiesce_core.repository import open_repository

    # Other users of this machine must not read the records.
    os.umask(0o077)
    opened_repository = open_repository(repository)
    manifest = opened_repository.find_snapshot(snapshot_id, cluster_id)
    # The new cluster gets its own repository, because the old one may hold the last good copy.
    layout = build_layout(
        data,
        host=host,
        first_port=first_port,
        nodes=node_count,
        repository="",
        name=Lineage.from_manifest(manifest).name,
    )
    with ExitStack() as stack:
        bars = StagedProgress(output, stack)
        report = restore_cluster(
            data,
            opened_repository,
            manifest.snapshot_id,
            layout,
            lambda progress: show_restore_progress(bars, progress, node_count=node_count),
            exclusions=exclusions,
        )
    result_json = {
        "snapshot_id": report.manifest.snapshot_id,
        "content_id": report.manifest.content_id,
        "cluster_id": require_identity(data / "node-1").cluster_id,
        "cluster_name": layout.cluster_name,
        "index": report.index,
        "term": report.term,
        "records": report.records,
        "data": str(data),
        "members": {str(node): address for node, address in layout.members.items()},
        "coordinator": layout.coordinator,
        "policies": _list_policy_names(report.manifest.policies),
        "left_out": _list_omissions(report.manifest, exclusions),
        **protection_to_json(opened_repository.protection.to_message()),
    }
    text = (
        f"Restored snapshot {report.manifest.snapshot_id}: {format_amount(report.records, 'records')}, read back and "
        f"compared.\nCluster {layout.cluster_name} of {format_amount(node_count, 'nodes')} created in {data}.\n"
        f"Start it: quiesce up --data {data}\n"
        f"{_format_restored_policies(report.manifest.policies)}\n"
        f"{_format_omissions(report.manifest, exclusions)}\n"
        f"Protection of the repository: "
        f"{format_protection(opened_repository.protection.encrypted, opened_repository.protection.lock_days)}."
    )
    output.print_result(result_json, text)


def _restore_into_waiting_nodes(
    output: Output,
    snapshot_id: str,
    cluster_id: str,
    repository: str,
    coordinator: str,
    members: dict[int, str],
    exclusions: RestoreExclusions,
) -> None:
    from quiesce.client import Snapshots

    latest: dict[int, RestoreProgress] = {}
    with Snapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots, ExitStack() as stack:
        bars = StagedProgress(output, stack)
        try:
            details = snapshots.get(snapshot_id, repository=repository, cluster_id=cluster_id)
        except (DeadlineExceeded, Unavailable):
            output.print_message(_LOGIN_CHECK_HINT)
            raise
        summary, manifest = details.summary, decode_manifest(details.manifest)
        policies, requested = manifest.policies, exclusions if exclusions.ByteSize() else None
        for progress in snapshots.restore(summary.id, members, repository=repository, exclusions=requested):
            latest[progress.node_id] = progress
            show_restore_progress(
                bars,
                min(
                    latest.values(),
                    key=lambda node_progress: (
                        node_progress.step,
                        node_progress.pages_done,
                        node_progress.records_checked,
                    ),
                ),
            )
    if any(progress.exclusions != exclusions for progress in latest.values()):
        detail = "the coordinator or a node is too old for --without-database and --without-index"
        raise InvalidRequest(detail=f"{detail}, and has restored the whole snapshot. Upgrade it, and restore again")
    records = max((progress.records for progress in latest.values()), default=0)
    result_json = {
        "snapshot_id": summary.id,
        "records": records,
        "members": {str(node_id): address for node_id, address in members.items()},
    }
    result_json |= {"policies": _list_policy_names(policies), "left_out": _list_omissions(manifest, exclusions)}
    text = (
        f"Restored snapshot {summary.id}: {format_amount(records, 'records')} on each of {format_members(members)}.\n"
        f"{_format_restored_policies(policies)}\n{_format_omissions(manifest, exclusions)}"
    )
    if summary.HasField("protection"):
        result_json |= protection_to_json(summary.protection)
        text += f"\nProtection of the repository: {format_snapshot_protection(summary)}."
    output.print_result(result_json, text)


def _list_omissions(manifest: Manifest, exclusions: RestoreExclusions) -> list[str]:
    """Return one text for each part of the old cluster's state that the new cluster lacks."""
    return [
        *(f"database `{name}` (--without-database)" for name in exclusions.databases),
        *(f"index `{name}` (--without-index)" for name in exclusions.indexes),
        *(() if manifest.complete else ("other databases of the old cluster: the backup had selected these",)),
        *describe_omissions(manifest),
        *NEVER_INCLUDED.values(),
    ]


def _format_omissions(manifest: Manifest, exclusions: RestoreExclusions) -> str:
    return "\n  ".join(("Left out:", *map(escape_to_single_line, _list_omissions(manifest, exclusions))))


def _list_policy_names(policies: list[PolicyDocument] | None) -> list[str]:
    return [policy.name for policy in policies or []]


def _format_restored_policies(policies: list[PolicyDocument] | None) -> str:
    """Return a text about the policies of the old cluster."""
    if policies is None:
        return "The snapshot does not contain the policies of the old cluster. Create them again."
    if not policies:
        return "The old cluster had no policies."
    return (
        f"Policies restored, and paused: {', '.join(_list_policy_names(policies))}.\n"
        "Check their repositories, then resume each policy: quiesce policies resume NAME"
    )
