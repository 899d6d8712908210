"""What scattered changes cost in an encrypted bucket: the bytes that each backup uploads and downloads.

A proxy in front of the bucket counts the bytes, so the figures do not rest on what Quiesce reports about itself.
"""

import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from dev.benchmarks.measure import Findings, Plan, fresh_directory
from dev.benchmarks.records import choose_changes
from dev.benchmarks.systems import QuiesceSystem
from dev.harness.cluster import set_variables
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import running_s3
from quiesce.text import clock_ms
from quiesce_core.repository.keys.keys import create_repository, generate_key


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure series of backups after a full backup. Before each one, 1 % of the records change.

    The backups of one series depend on each other, because deltas grow. So each series is one sample.
    """
    findings = Findings()
    random = Random(1)
    for _ in range(plan.long_rounds):
        with fresh_directory(directory) as fresh, _open_bucket(fresh) as (proxy, repository):
            async with QuiesceSystem(fresh / "quiesce", repository) as quiesce:
                await quiesce.fill(range(plan.series_records))
                full_bytes, _ = await _count_backup_bytes(quiesce, proxy, full=True)
                series = []
                for _ in range(plan.series_backups):
                    await quiesce.change(choose_changes(plan.series_records, 0.01, random))
                    series.append(await _count_backup_bytes(quiesce, proxy, full=False))
        uploads, downloads = zip(*series, strict=True)
        findings.add(
            "1 %",
            full_bytes=full_bytes,
            first_upload_bytes=uploads[0],
            mean_upload_bytes=statistics.fmean(uploads),
            mean_download_bytes=statistics.fmean(downloads),
        )
    return findings


@contextmanager
def _open_bucket(directory: Path) -> Iterator[tuple[Proxy, str]]:
    """Yield a proxy in front of a bucket, and the address of an empty, encrypted repository behind it."""
    with running_s3(directory / "s3") as server, running_proxy(server.endpoint) as proxy:
        repository = server.address("bench", proxy.endpoint)
        key = generate_key()
        (directory / "key").write_text(key)
        with set_variables(QUIESCE_KEY_FILE=str(directory / "key")):
            create_repository(repository, {"cluster": key}, clock_ms())
            yield proxy, repository


async def _count_backup_bytes(quiesce: QuiesceSystem, proxy: Proxy, *, full: bool) -> tuple[int, int]:
    """Take a backup, and return the uploaded and the downloaded bytes."""
    uploaded = sum(proxy.request_bytes)
    downloaded = sum(proxy.answer_bytes)
    await quiesce.back_up(full=full)
    return sum(proxy.request_bytes) - uploaded, sum(proxy.answer_bytes) - downloaded
