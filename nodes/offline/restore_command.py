"""The command `quiesce restore`: restores a snapshot into a new cluster, in local directories or in waiting nodes."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

import click

from quiesce.addresses import format_members, parse_members
from quiesce.cli.completion import complete_snapshots
from quiesce.cli.options import (
    DIRECTORY,
    FIRST_PORT,
    NAMED_REPOSITORY,
    TIMEOUT_S,
    as_of_option,
    cluster_id_option,
    coordinator_option,
    without_address,
)
from quiesce.cli.output import Output, StagedProgress, pass_output
from quiesce.cli.texts import show_restore, summary_protection
from quiesce.errors import DeadlineExceeded, InvalidConfiguration, InvalidRequest, Unavailable
from quiesce.facts import protection_facts
from quiesce.paths import past_repository
from quiesce.snapshot import Manifest, decode_manifest
from quiesce.snapshot.history import Lineage
from quiesce.snapshot.manifest import PolicyDocument
from quiesce.snapshot.omissions import NEVER_INCLUDED, omissions
from quiesce.text import amount, one_line, protection_text
from quiesce.v1.node_pb2 import RestoreExclusions, RestoreProgress

_NO_USERS = (
    "Nothing was restored. With TLS, a coordinator cannot check the token of a user while its cluster is down. Run "
    "this command on the machine of a daemon, with QUIESCE_CERTIFICATES set to its certificate directory."
)


@click.command()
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
    callback=without_address,
    help="New directory for the cluster. `quiesce up --data` starts it.",
)
@as_of_option
@cluster_id_option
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
def restore(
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
        repository = past_repository(repository, as_of)
    if any("/" not in index for index in excluded_indexes):
        raise click.UsageError("--without-index needs the database, a slash and the index, such as shop/Person.name.")
    exclusions = RestoreExclusions(databases=excluded_databases, indexes=excluded_indexes)
    if data is not None and repository is not None:
        _restore_here(output, snapshot_id, cluster_id, repository, data, count, host, first_port, exclusions)
    else:
        _restore_there(output, snapshot_id, cluster_id, repository or "", coordinator, _members(members), exclusions)


def _members(members: tuple[str, ...]) -> dict[int, str]:
    try:
        return parse_members("--member", ",".join(members))
    except InvalidConfiguration as error:
        raise click.UsageError(error.fields["detail"]) from error


def _restore_here(
    output: Output,
    snapshot_id: str,
    cluster_id: str,
    repository: str,
    data: Path,
    count: int,
    host: str,
    first_port: int,
    exclusions: RestoreExclusions,
) -> None:
    from nodes.data_directory import identity_of
    from nodes.offline.restore import restore_cluster
    from quiesce.cli.commands.up import new_layout
    from quiesce.repository import open_repository

    # Other users of this machine must not read the records.
    os.umask(0o077)
    opened = open_repository(repository)
    found = opened.find(snapshot_id, cluster_id)
    # The new cluster gets its own repository, because the old one may hold the last good copy.
    layout = new_layout(data, host=host, first_port=first_port, nodes=count, repository="", name=Lineage.of(found).name)
    with ExitStack() as stack:
        bars = StagedProgress(output, stack)
        report = restore_cluster(
            data,
            opened,
            found.snapshot_id,
            layout,
            lambda progress: show_restore(bars, progress, nodes=count),
            exclusions=exclusions,
        )
    facts = {
        "snapshot_id": report.manifest.snapshot_id,
        "content_id": report.manifest.content_id,
        "cluster_id": identity_of(data / "node-1").cluster_id,
        "cluster_name": layout.cluster_name,
        "index": report.index,
        "term": report.term,
        "records": report.records,
        "data": str(data),
        "members": {str(node): address for node, address in layout.members.items()},
        "coordinator": layout.coordinator,
        "policies": _policy_names(report.manifest.policies),
        "left_out": _left_out(report.manifest, exclusions),
        **protection_facts(opened.protection.to_message()),
    }
    text = (
        f"Restored snapshot {report.manifest.snapshot_id}: {amount(report.records, 'records')}, read back and "
        f"compared.\nCluster {layout.cluster_name} of {amount(count, 'nodes')} created in {data}.\n"
        f"Start it: quiesce up --data {data}\n"
        f"{_policies_text(report.manifest.policies)}\n"
        f"{_left_out_text(report.manifest, exclusions)}\n"
        f"Protection of the repository: {protection_text(opened.protection.encrypted, opened.protection.lock_days)}."
    )
    output.result(facts, text)


def _restore_there(
    output: Output,
    snapshot_id: str,
    cluster_id: str,
    repository: str,
    coordinator: str,
    members: dict[int, str],
    exclusions: RestoreExclusions,
) -> None:
    from quiesce.client import BlockingSnapshots

    latest: dict[int, RestoreProgress] = {}
    with BlockingSnapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots, ExitStack() as stack:
        bars = StagedProgress(output, stack)
        try:
            details = snapshots.get(snapshot_id, repository=repository, cluster_id=cluster_id)
        except (DeadlineExceeded, Unavailable):
            output.message(_NO_USERS)
            raise
        found, manifest = details.summary, decode_manifest(details.manifest)
        policies, requested = manifest.policies, exclusions if exclusions.ByteSize() else None
        for progress in snapshots.restore(found.id, members, repository=repository, exclusions=requested):
            latest[progress.node_id] = progress
            show_restore(bars, min(latest.values(), key=lambda one: (one.step, one.pages_done, one.records_checked)))
    if any(progress.exclusions != exclusions for progress in latest.values()):
        detail = "the coordinator or a node is too old for --without-database and --without-index"
        raise InvalidRequest(detail=f"{detail}, and has restored the whole snapshot. Upgrade it, and restore again")
    records = max((progress.records for progress in latest.values()), default=0)
    facts = {"snapshot_id": found.id, "records": records, "members": {str(n): a for n, a in members.items()}}
    facts |= {"policies": _policy_names(policies), "left_out": _left_out(manifest, exclusions)}
    text = (
        f"Restored snapshot {found.id}: {amount(records, 'records')} on each of {format_members(members)}.\n"
        f"{_policies_text(policies)}\n{_left_out_text(manifest, exclusions)}"
    )
    if found.HasField("protection"):
        facts |= protection_facts(found.protection)
        text += f"\nProtection of the repository: {summary_protection(found)}."
    output.result(facts, text)


def _left_out(manifest: Manifest, exclusions: RestoreExclusions) -> list[str]:
    """Return one text for each part of the old cluster's state that the new cluster lacks."""
    return [
        *(f"database `{name}` (--without-database)" for name in exclusions.databases),
        *(f"index `{name}` (--without-index)" for name in exclusions.indexes),
        *(() if manifest.complete else ("other databases of the old cluster: the backup had selected these",)),
        *omissions(manifest),
        *NEVER_INCLUDED.values(),
    ]


def _left_out_text(manifest: Manifest, exclusions: RestoreExclusions) -> str:
    return "\n  ".join(("Left out:", *map(one_line, _left_out(manifest, exclusions))))


def _policy_names(policies: list[PolicyDocument] | None) -> list[str]:
    return [policy.name for policy in policies or []]


def _policies_text(policies: list[PolicyDocument] | None) -> str:
    """Return a text about the policies of the old cluster."""
    if policies is None:
        return "The snapshot does not contain the policies of the old cluster. Create them again."
    if not policies:
        return "The old cluster had no policies."
    return (
        f"Policies restored, and paused: {', '.join(_policy_names(policies))}.\n"
        "Check their repositories, then resume each policy: quiesce policies resume NAME"
    )
