"""The child processes of a restore drill: one runs the restored node, and one checks its data directory."""

from pathlib import Path

from quiesce_cli.terminal.commands.cluster.node import start_node
from quiesce_coordinator.jobs.drill.temporary_cluster import DrillCheckReport, DrillCheckResult
from quiesce_core.daemon.child_protocol import Parent
from quiesce_node.data_directory import DataDirectory
from quiesce_node.offline.check import check_data_directory


def run_drill_node(task: list[str], _parent: Parent[object]) -> None:
    """Run `quiesce node` with the options in `task` until SIGTERM, as an operator would after a disaster."""
    start_node.main(task, standalone_mode=False)


def check_drill_node(task: Path, parent: Parent[DrillCheckReport]) -> None:
    """Check the data that a restore drill wrote to the directory `task`, and report to the coordinator (`parent`).

    Progress is reported periodically. The last report carries the result: the first problem found, and the data's
    "extent", which consists of its content id (a hash) and its record and link counts.
    """
    done = 0

    def report_progress(entries: int, total: int | None) -> None:
        nonlocal done
        done += entries
        if parent.is_progress_due():
            # The total is RocksDB's estimate, and may be too low.
            parent.report(DrillCheckReport(done, max(total or 0, done)))

    data = DataDirectory(task.absolute())
    data.lock()
    check = check_data_directory(data, deep=True, progress=report_progress, extent=True)

    databases = check.extent.databases if check.extent else ()
    result = DrillCheckResult(
        content_id=check.extent.content_id if check.extent else "",
        records={database.name: database.records for database in databases},
        links=sum(database.links for database in databases),
        dangling_links=sum(database.dangling_links for database in databases),
        first_finding=next((f"{finding.location}: {finding.detail}" for finding in check.findings.listed), ""),
        finding_count=check.findings.count,
    )
    parent.report(DrillCheckReport(done, done, result))
