"""One backup through the coordinator's gRPC service, with its progress on the terminal."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from demo.running import UpResult
from quiesce import AsyncClient
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.services import AsyncBackups
from quiesce.text import format_size
from quiesce.v1 import job_pb2, node_pb2


@dataclass(frozen=True)
class Backup:
    """When a backup began, and when its replica served again, in Unix seconds."""

    started: float
    ended: float


async def take_backup(cluster: UpResult, console: Console) -> Backup:
    """Take a backup, and show how it goes."""
    started = time.time()
    async with (
        AsyncCoordinator(cluster.coordinator) as coordinator,
        AsyncClient(cluster.addresses.split(",")) as client,
    ):
        job = await _follow(coordinator.backups, console)
        status = await _serving_again(client, job.backup.node_id)
        ended = time.time()
        summary = (await coordinator.snapshots.get(job.snapshot_id)).summary
    states = (
        node_pb2.ServingState.Name(change.state).removeprefix("SERVING_STATE_").lower().replace("_", " ")
        for change in status.state_changes
        if change.at_ms >= started * 1000
    )
    console.print(f"  node {job.backup.node_id}: {', '.join(states) or 'serving'}")
    console.print(
        f"  snapshot {summary.id}: {summary.records:,} records, {summary.pages_uploaded} of {summary.pages} pages "
        f"uploaded, {format_size(summary.bytes_uploaded)}"
    )
    return Backup(started, ended)


async def _follow(backups: AsyncBackups, console: Console) -> job_pb2.Job:
    job = job_pb2.Job()
    columns = (
        TextColumn("  {task.description:<24}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("pages"),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, transient=True) as progress:
        bar = progress.add_task("backup", total=None)
        async for update in (await backups.create()).watch():
            job = update.job
            progress.update(bar, description=update.step)
            if update.HasField("progress"):
                progress.update(bar, total=update.progress.total, completed=update.progress.done)
    return job


async def _serving_again(client: AsyncClient, node_id: int) -> node_pb2.NodeStatus:
    deadline = time.monotonic() + 30
    while True:
        status = await client.admin.status(node_id)
        if status.serving == node_pb2.SERVING_STATE_SERVING or time.monotonic() > deadline:
            return status
        await asyncio.sleep(0.05)
