"""The command `quiesce nodes salvage`: creates a new cluster from a surviving node of a lost majority."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quiesce.addresses import parse_cluster_name, parse_node_address
from quiesce.errors import InvalidConfiguration, QuiesceError
from quiesce.text import format_amount
from quiesce_cli.terminal.options import DIRECTORY, add_yes_option
from quiesce_cli.terminal.output import Output, pass_output

if TYPE_CHECKING:
    from quiesce.v1.node_pb2 import NodeStatus
    from quiesce_node.offline.salvage import SalvageReport, Survivor

_DIVERGED_WARNING = (
    "\nWarning: this node has diverged. A backup found that its records differ from those of the majority. A new "
    "cluster would serve these wrong records. Salvage another node, or restore the last snapshot."
)


@click.command("salvage")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--data", type=DIRECTORY, help="New data directory for the node of the new cluster.")
@click.option(
    "--address", metavar="HOST:PORT", help="Address of the node in the new cluster (default: the old address)."
)
@click.option("--cluster-name", metavar="NAME", help="Name of the new cluster (default: the old name).")
@click.option(
    "--node-id", type=click.IntRange(1), metavar="ID", help="Id of the node in the new cluster (default: the old id)."
)
@click.option("--dry-run", is_flag=True, help="Only print the end of the log in DIRECTORY.")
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
    """Create a new cluster after the loss of quorum. DIRECTORY is the data of a stopped node.

    $ quiesce nodes salvage node-1 --data salvaged

    The new cluster has one node. It keeps the whole log, including entries that no majority had. Writes that never
    reached this node are lost. DIRECTORY does not change. If several nodes are left, use --dry-run on each, and salvage
    the one whose log has the greatest term and index. In a container, see docs/guide/kubernetes.md instead.
    """
    from quiesce_node.data_directory import DataDirectory, require_identity
    from quiesce_node.offline.salvage import probe_peers, read_survivor
    from quiesce_node.offline.salvage import salvage_node as make_new_cluster

    if (data is None) != dry_run:
        raise click.UsageError("Give --data with a new directory, or --dry-run.")
    _validate_options(address, cluster_name)
    source = DataDirectory(directory.expanduser().absolute())
    # Check this first, to avoid creating a lock file in an unrelated directory.
    identity = require_identity(source.path)
    source.lock()
    try:
        survivor = read_survivor(source.path)
        if data is None:
            output.print_result(_survivor_to_json(survivor), _format_survivor(survivor, source.path))
            return
        if not (address or survivor.address):
            raise click.UsageError("--address is required, because this node was no longer a member.")
        # Other users of this machine must not read the records.
        os.umask(0o077)
        statuses = probe_peers(identity.cluster_id, survivor.peer_addresses)
        output.print_message(_format_survivor(survivor, source.path))
        for node, status in statuses.items():
            output.print_message(_format_peer_status(identity.cluster_id, node, survivor.peer_addresses[node], status))
        output.print_message(_format_data_loss_warning(survivor))
        output.confirm_change(lambda: "This creates a second lineage of the data.")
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


def _survivor_to_json(survivor: Survivor) -> dict[str, Any]:
    """Return a summary, because the survivor itself has the entries of its log."""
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
    removed = "\nThe node was removed from the cluster, and lacks all writes since then." if identity.removed else ""
    return (
        f"{directory} is node {identity.node_id} of cluster {identity.lineage.name}. "
        f"Its log ends at term {last.term}, index {last.index}.\n"
        f"Committed at least up to index {survivor.committed}. After it, the log has "
        f"{format_amount(survivor.uncertain_commands, 'commands')} in "
        f"{format_amount(last.index - survivor.committed, 'entries')}. "
        "It is unknown whether a majority had them."
        f"{removed}{_DIVERGED_WARNING if survivor.diverged else ''}"
    )


def _format_peer_status(cluster_id: str, node_id: int, address: str, status: NodeStatus | QuiesceError) -> str:
    if isinstance(status, QuiesceError):
        return f"Node {node_id} at {address} does not answer: {status.fields.get('detail', status)}."
    if status.cluster_id != cluster_id:
        occupant = f"cluster {status.cluster_id}" if status.cluster_id else "a new node"
        return f"The address of node {node_id}, {address}, now belongs to {occupant}."
    return (
        f"Node {node_id} at {address} answers, but has no leader. If it and this node are a majority, start this node "
        f"instead. Then nothing is lost."
    )


def _format_data_loss_warning(survivor: Survivor) -> str:
    others = ", ".join(map(str, survivor.peer_addresses))
    lost = f"Nodes {others} may have had later writes" if others else "There was no other node"
    return (
        f"The new cluster keeps the whole log of this node. {lost}. Acknowledged writes that never reached this node "
        f"are lost. Their number is unknown.\nThe new cluster has a new id. It refuses clients and nodes of the old "
        f"cluster, {survivor.identity.cluster_id}."
    )


def _print_report(output: Output, survivor: Survivor, report: SalvageReport, path: Path) -> None:
    identity = report.identity
    address = identity.members[identity.node_id]
    text = (
        f"Cluster {identity.cluster_name} has one node, {identity.node_id}, in {path}. Start it:\n"
        f"quiesce node --node-id {identity.node_id} --data {path} --listen {address}\n"
        "If the cluster uses TLS, add --certificates with the certificate directory of this node.\n"
        "With systemd, move the directory to the place of the old one, and start the service instead.\n"
        "Policies keep the snapshots of the old cluster for ever. To apply their rules to them, run later:\n"
        f"quiesce snapshots hand-over --source-cluster id:{survivor.identity.cluster_id}"
    )
    output.print_result(report, text, data=path, salvaged=_survivor_to_json(survivor))
