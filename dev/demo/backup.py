"""Takes a backup as a program in any language would: with generated gRPC stubs, and without our client library."""

import json
import time
from dataclasses import dataclass

import grpc
from google.protobuf.json_format import MessageToDict
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

from dev.demo.report import console, print_line
from dev.demo.running import UpResult
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.text import format_size
from quiesce.v1 import backup_job_pb2, backups_pb2_grpc, jobs_pb2, node_pb2

# An incremental backup of this small database would end too soon to be watched. So the demo asks for a full backup, and
# limits its speed so that it takes a few seconds on any machine.
REQUEST = backup_job_pb2.CreateBackupRequest(full=True, rate_limit=8_000_000)
TIMEOUT_S = 300


@dataclass(frozen=True)
class Backup:
    """The node that a backup has read, and when the backup started and ended, in Unix seconds.

    A backup ends after its node has returned to service.
    """

    node_id: int
    started: float
    ended: float


def take_backup(cluster: UpResult) -> Backup:
    """Take a backup, and show its progress and its result."""
    print_grpcurl_command(cluster)
    started = time.time()
    job = call_create(cluster)
    backup = Backup(job.backup.node_id, started, ended=time.time())
    print_state_changes(cluster, backup)
    print_snapshot(cluster, job.snapshot_id)
    return backup


def call_create(cluster: UpResult) -> jobs_pb2.Job:
    """Call Backups.Create, and return the finished job. Raises grpc.RpcError if the backup fails."""
    tls = grpc.ssl_channel_credentials(root_certificates=cluster.ca.read_bytes())
    metadata = (("authorization", f"Bearer {cluster.token}"),)
    # As in the client library, a proxy in the user's environment is not used.
    options = [("grpc.enable_http_proxy", 0)]
    columns = (TextColumn("  {task.description:<12}"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with (
        grpc.secure_channel(cluster.coordinator, tls, options) as channel,  # noqa: TID251 - plain gRPC is the point here
        Progress(*columns, console=console, transient=True) as display,
    ):
        bar = display.add_task("backup")
        for update in backups_pb2_grpc.BackupsStub(channel).Create(REQUEST, metadata=metadata, timeout=TIMEOUT_S):
            display.update(bar, description=update.step)
            if update.HasField("progress"):
                display.update(bar, completed=update.progress.percent)
    # The last message of the stream contains the whole job.
    return update.job


def print_grpcurl_command(cluster: UpResult) -> None:
    request = json.dumps(MessageToDict(REQUEST, preserving_proto_field_name=True))
    print_line("This full backup is rate-limited so that you can watch it run.")
    print_line("The demo calls Backups.Create through the generated Python stubs. The grpcurl equivalent is:")
    print_line(f"  grpcurl -cacert {cluster.ca} -expand-headers -H 'authorization: Bearer ${{TOKEN}}' \\")
    print_line(f"    -d '{request}' {cluster.coordinator} quiesce.v1.Backups/Create")


def print_state_changes(cluster: UpResult, backup: Backup) -> None:
    with Client(cluster.addresses) as client:
        status = client.admin.status(backup.node_id).proto
    states = ["serving"]
    for change in status.state_changes:
        if change.at_ms >= backup.started * 1000:
            name = node_pb2.ServingState.Name(change.state)
            states.append(name.removeprefix("SERVING_STATE_").lower().replace("_", " "))
    print_line(f"The coordinator chose node {backup.node_id}: {' -> '.join(states)}")


def print_snapshot(cluster: UpResult, snapshot_id: str) -> None:
    with Coordinator(cluster.coordinator) as coordinator:
        summary = coordinator.snapshots.get(snapshot_id).proto.summary
    print_line(
        f"Snapshot {summary.id} contains {summary.records:,} records. "
        f"Uploaded {summary.pages_uploaded} of {summary.pages} pages ({format_size(summary.bytes_uploaded)})."
    )
