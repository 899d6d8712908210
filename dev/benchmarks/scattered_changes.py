"""What scattered changes cost in an encrypted bucket: the bytes of each backup, and the restore of an aged snapshot.

A proxy in front of the bucket counts the bytes, so the figures do not rest on what Quiesce reports about itself.
"""

from __future__ import annotations

import statistics
from pathlib import Path
from random import Random

from dev.benchmarks.graph_export import EDGES
from dev.benchmarks.measure import Findings, Plan, fresh_directory
from dev.benchmarks.records import choose_changes
from dev.benchmarks.recovery import CHANGED_RECORDS, DATABASE, DELAY_S, Site, open_bucket, open_site
from dev.benchmarks.systems import QuiesceSystem
from dev.harness.s3_proxy import Proxy
from quiesce_core.repository import open_repository

SHARES = {"0.1 %": 0.001, "1 %": 0.01}
_WRITE_RECORDS = 1_000


async def measure_uploads(plan: Plan, directory: Path) -> Findings:
    """Measure series of backups, each after a full backup.

    The backups of one series depend on each other, because deltas grow. So each series is one sample.
    """
    findings = Findings()
    random = Random(1)
    for _ in range(plan.long_rounds):
        with fresh_directory(directory) as fresh, open_bucket(fresh) as (proxy, repository):
            async with QuiesceSystem(fresh / "quiesce", repository) as quiesce:
                await quiesce.fill(range(plan.series_records))
                for name, share in SHARES.items():
                    full_bytes, _ = await _count_backup_bytes(quiesce, proxy, full=True)
                    series = []
                    for _ in range(plan.series_backups):
                        await quiesce.change(choose_changes(plan.series_records, share, random))
                        series.append(await _count_backup_bytes(quiesce, proxy, full=False))
                    uploads, downloads = zip(*series, strict=True)
                    findings.add(
                        name,
                        full_bytes=full_bytes,
                        first_upload_bytes=uploads[0],
                        mean_upload_bytes=statistics.fmean(uploads),
                        largest_upload_bytes=max(uploads),
                        first_download_bytes=downloads[0],
                        mean_download_bytes=statistics.fmean(downloads),
                    )
    return findings


async def _count_backup_bytes(quiesce: QuiesceSystem, proxy: Proxy, *, full: bool) -> tuple[int, int]:
    """Take a backup, and return the uploaded and the downloaded bytes."""
    uploaded = sum(proxy.request_bytes)
    downloaded = sum(proxy.answer_bytes)
    await quiesce.back_up(full=full)
    return sum(proxy.request_bytes) - uploaded, sum(proxy.answer_bytes) - downloaded


async def measure_aged_restores(plan: Plan, directory: Path) -> Findings:
    """Age a repository with few changes, and then with many. Restore its snapshots from a distance, in turn."""
    findings = Findings()
    with open_site(directory, plan.records) as site:
        # The distance would only make the preparation slower.
        site.proxy.delay_s = 0
        snapshots = {"first": site.back_up()}
        snapshots["few changes"] = _age_repository(site, plan.series_backups, CHANGED_RECORDS)
        snapshots["many changes"] = _age_repository(site, plan.series_backups, plan.records // 100)
        # Its own requests would be counted.
        site.cluster.coordinator.stop()
        source = ("--snapshot", snapshots["few changes"], "--repository", site.repository, "--database", DATABASE)
        stored_bytes = open_repository(site.repository).read_manifest(snapshots["first"]).totals.bytes_stored
        for _ in range(plan.rounds):
            site.proxy.delay_s = 0
            costs = {"near": site.restore(snapshots["first"])}
            site.proxy.delay_s = DELAY_S
            costs |= {name: site.restore(snapshot_id) for name, snapshot_id in snapshots.items()}
            costs["one record"] = site.run("console", *source, "-c", f"SELECT FROM #{EDGES}:{plan.records // 3}")
            findings.add("snapshot", stored_bytes=stored_bytes)
            for name, cost in costs.items():
                findings.add(
                    name,
                    wall_s=cost.seconds,
                    requests=cost.requests,
                    fetched_bytes=cost.fetched_mb * 1e6,
                    memory_mib=cost.memory_mib,
                )
    return findings


def _age_repository(site: Site, backups: int, changed_records: int) -> str:
    """Take backups with scattered changes before each, and return the last snapshot."""
    with site.cluster.client() as client, site.cluster.backups() as coordinator:
        for _ in range(backups):
            for done in range(0, changed_records, _WRITE_RECORDS):
                site.update_scattered_records(client, min(_WRITE_RECORDS, changed_records - done))
            job = coordinator.create().wait()
    return job.snapshot_id
