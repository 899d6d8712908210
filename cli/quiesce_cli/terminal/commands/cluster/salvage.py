"""quiesce nodes salvage: creates a new cluster from one surviving node after the quorum is permanently lost."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quiesce.addresses import parse_cluster_name, parse_node_address, to_client_address
from quiesce.errors import InvalidConfiguration, QuiesceError
from quiesce.text import format_amount
from quiesce_cli.terminal.options import DIRECTORY, add_yes_option
from quiesce_cli.terminal.output import Output, pass_output

if TYPE_CHECKING:
    from quiesce.v1.node_pb2 import NodeStatus
    from quiesce_node.offline.salvage import SalvageReport, Survivor

_DIVERGED_WARNING = (
    "\nWarning: this node has diverged. A backup found that its records differ from the majority of replicas. A new "
    "cluster would serve these incorrect records. Salvage another node, or restore the latest snapshot."
)


@click.command("salvage")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--data", type=DIRECTORY, help="New directory to write the salvaged node's data to.")
@click.option(
    "--address", metavar="HOST:PORT", help="Address of the node in the new cluster (default: the old address)."
)
@click.option("--cluster-name", metavar="NAME", help="Name of the new cluster (default: the old name).")
@click.option(
    "--node-id", type=click.IntRange(1), metavar="ID", help="Id of the node in the new cluster (default: the old id)."
)
@click.option("--dry-run", is_flag=True, help="Show the node's last log position, without creating a cluster.")
@add_yes_option
@pass_output
def salvage_data(
    output: Output,
    directory: Path,
    data: Path | None,
    address: str | None,
    cluster_name: str | None,
    node_id: int | None,
    dry_run: bool,
) -> None:
    """Create a new cluster from one node after quorum is lost.

    $ quiesce nodes salvage node-1 --data salvaged

    DIRECTORY is the data directory of a stopped node, and is not modified. The new single-node cluster keeps that
    node's entire log, including uncommitted entries. Writes that never reached the node are lost.

    If several nodes survived, run --dry-run on each, and salvage the one whose log has the highest term and index. If
    the nodes run in containers, follow docs/guide/kubernetes.md instead.
    """
    from quiesce_node.data_directory import DataDirectory, require_identity
    from quiesce_node.offline.salvage import read_survivor, require_leaderless_peers
    from quiesce_node.offline.salvage import salvage_node as make_new_cluster

    if (data is None) != dry_run:
        raise click.UsageError("Specify either --data with a new directory or --dry-run, but not both.")
    _validate_options(address, cluster_name)

    source = DataDirectory(directory.expanduser().absolute())
    source.check_access()
    # Check this first, to avoid creating a lock file in an unrelated directory.
    identity = require_identity(source.path)
    source.lock()
    try:
        survivor = read_survivor(source.path)
        if data is None:
            # This is a dry run.
            output.print_result(_survivor_to_json(survivor), _format_survivor(survivor, source.path))
            return
        if not (address or survivor.address):
            raise click.UsageError("--address is required, because this node was no longer a member.")

        # Other users of this machine must not read the records.
        os.umask(0o077)
        if survivor.has_lost_writes:
            _check_separate_address(survivor, address)
            output.print_message(_format_survivor(survivor, source.path))
        else:
            # Raises ClusterAlive if any peer still has a leader, because salvaging would then fork a working cluster.
            statuses = require_leaderless_peers(identity.cluster_id, survivor.peer_addresses)
            output.print_message(_format_survivor(survivor, source.path))
            for node, status in statuses.items():
                peer_address = survivor.peer_addresses[node]
                output.print_message(_format_peer_status(identity.cluster_id, node, peer_address, status))
            output.print_message(_format_data_loss_warning(survivor))
        output.confirm_change(lambda: "This creates a second lineage: a new cluster whose data forks from the old one.")

        target = DataDirectory(data)
        target.lock()
        try:
            with output.show_progress("Salvage", unit="keys") as bar:
                report = make_new_cluster(
                    survivor,
                    target.path,
                    cluster_name=cluster_name or "",
                    node_id=node_id or identity.node_id,
                    address=address or survivor.address,
                    progress=bar.update,
                )
        finally:
            target.unlock()
        _print_report(output, survivor, report, target.path)
    finally:
        source.unlock()


def _validate_options(address: str | None, cluster_name: str | None) -> None:
    try:
        if address:
            parse_node_address("--address", address)
        if cluster_name:
            parse_cluster_name("--cluster-name", cluster_name)
    except InvalidConfiguration as error:
        raise click.UsageError(error.fields["detail"]) from error


def _check_separate_address(survivor: Survivor, address: str | None) -> None:
    """Require an address that the clients of the running cluster do not use, so that they cannot write to the copy."""
    if not address or to_client_address(address) in map(to_client_address, survivor.members.values()):
        raise click.UsageError(
            "This node has writes that its cluster has lost. To read them while that cluster is running, specify an "
            "--address that none of its nodes uses."
        )


def _survivor_to_json(survivor: Survivor) -> dict[str, Any]:
    """Return a summary for JSON output, without the log entries that `survivor` contains."""
    identity = survivor.identity
    last = survivor.last
    return {
        "cluster_id": identity.cluster_id,
        "node_id": identity.node_id,
        "last_term": last.term,
        "last_index": last.index,
        "committed_index": survivor.committed,
        "applied_index": survivor.applied,
        "uncertain_entries": last.index - survivor.committed,
        "uncertain_commands": survivor.uncertain_commands,
        "diverged": survivor.diverged,
    }


def _format_survivor(survivor: Survivor, directory: Path) -> str:
    identity = survivor.identity
    last = survivor.last
    text = (
        f"{directory} is node {identity.node_id} of cluster {identity.lineage.name}. "
        f"Its log ends at term {last.term}, index {last.index}.\n"
        f"Committed at least up to index {survivor.committed}. After that index, the log contains "
        f"{format_amount(survivor.uncertain_commands, 'commands')} in "
        f"{format_amount(last.index - survivor.committed, 'entries')}. "
        "It is unknown whether they were committed."
    )
    if identity.removed:
        text += "\nThe node was removed from the cluster, and is missing all writes since then."
    if survivor.diverged:
        text += _DIVERGED_WARNING
    return text


def _format_peer_status(cluster_id: str, node_id: int, address: str, status: NodeStatus | QuiesceError) -> str:
    if isinstance(status, QuiesceError):
        return f"Node {node_id} at {address} is unreachable: {status.fields.get('detail', status)}."
    if status.cluster_id != cluster_id:
        occupant = f"cluster {status.cluster_id}" if status.cluster_id else "a new node"
        return f"The address of node {node_id}, {address}, now belongs to {occupant}."
    return (
        f"Node {node_id} at {address} is running, but has no leader. If it forms a majority with this node, start "
        "this node instead of salvaging it, and no data will be lost."
    )


def _format_data_loss_warning(survivor: Survivor) -> str:
    others = ", ".join(map(str, survivor.peer_addresses))
    lost = f"Nodes {others} may have had later writes" if others else "There was no other node"
    return (
        f"The new cluster keeps the whole log of this node. {lost}. Acknowledged writes that never reached this node "
        "are lost, and there is no way to tell how many.\nThe new cluster has a new id, so it rejects clients and "
        f"nodes of the old cluster, {survivor.identity.cluster_id}."
    )


def _print_report(output: Output, survivor: Survivor, report: SalvageReport, path: Path) -> None:
    identity = report.identity
    address = identity.members[identity.node_id]
    text = (
        f"Cluster {identity.cluster_name} has one node, {identity.node_id}, in {path}. Start it:\n"
        f"quiesce node --node-id {identity.node_id} --data {path} --listen {address}\n"
        "If the cluster uses TLS, add --certificates with the certificate directory of this node.\n"
    )
    if survivor.has_lost_writes:
        text += (
            "Use it only to read the lost writes, and delete it afterwards. With TLS, first set QUIESCE_CA and "
            f"QUIESCE_TOKEN.\nquiesce console --cluster {to_client_address(address)}"
        )
    else:
        text += (
            "With systemd, replace the old data directory with this one, and start the service instead.\n"
            "The old cluster's snapshots are kept indefinitely. To apply retention rules to them later, run:\n"
            f"quiesce snapshots hand-over --source-cluster id:{survivor.identity.cluster_id}"
        )
    output.print_result(report, text, data=path, salvaged=_survivor_to_json(survivor))
