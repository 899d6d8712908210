"""The cases of the table in docs/benchmarks/results.md, with their rows and goals.

A case measures samples, and a row names the two samples that it compares. Above 1 is always better, so the goal
"at most 2.5 times as long" is written `1 / 2.5`.
"""

from dataclasses import replace
from functools import partial

from dev.benchmarks import (
    backup_latency,
    backup_speed,
    drain,
    housekeeping,
    links,
    orientdb_cases,
    request_rates,
    scattered_changes,
    sql_statements,
)
from dev.benchmarks.summary import NAMES, Case, Row
from dev.benchmarks.way_back import operations, restores


def _compare_costs(text: str, fact: str, peer: str, goal: float | None = None) -> Row:
    return Row(text, f"quiesce {fact}", f"{peer} {fact}", NAMES[peer], goal)


def _compare_rates(text: str, fact: str, peer: str, goal: float | None = None) -> Row:
    return Row(text, f"quiesce {fact}", f"{peer} {fact}", NAMES[peer], goal, is_rate=True)


_FULL_BACKUPS = Case(
    "full-backups",
    "Full backups by size",
    backup_speed.measure_full_backups,
    minutes=8,
    peers=["etcd"],
    rows=[
        _compare_costs("Full backup of {small_records} records", "small full_s", "etcd", 1.0),
        _compare_costs("Full backup of {medium_records} records", "medium full_s", "etcd", 1.6),
        _compare_costs("Full backup of {huge_records} records", "huge full_s", "etcd", 2.0),
    ],
)

_BACKUP_SPEED = Case(
    "backup-speed",
    "Backups and restores",
    backup_speed.measure,
    minutes=11,
    peers=["etcd", "postgresql"],
    rows=[
        _compare_costs("Full backup of {records} records", "large full_s", "etcd", 1.5),
        _compare_costs("Full backup of {records} records", "large full_s", "postgresql"),
        Row("Backup after 1 % changed", "quiesce large changed_s", "quiesce large full_s", "full backup", 1 / 0.6),
        _compare_costs("Backup after 1 % changed", "large changed_s", "postgresql"),
        _compare_costs("Restore of one node", "large restore_s", "postgresql", 1.2),
        _compare_costs("Restore of one node", "large restore_s", "etcd"),
        _compare_costs("Restore with a unique index", "indexed restore_s", "postgresql", 1.0),
    ],
)


def _list_p99_rows(operation: str) -> list[Row]:
    backup, baseline, control = (f"quiesce {operation} {kind} p99_ms" for kind in ("backup", "baseline", "control"))
    return [
        Row(f"p99 of {operation}", backup, baseline, "no backup", control=control),
        Row(f"p99 of {operation}", backup, f"quiesce {operation} undrained p99_ms", "`--drain never`"),
        Row(f"p99 of {operation}, control", control, baseline, "no backup"),
    ]


def _build_learner_row(operation: str) -> Row:
    return Row(
        f"p99 of {operation}, backup from a learner",
        f"learner {operation} backup p99_ms",
        f"learner {operation} baseline p99_ms",
        "no backup",
        control=f"learner {operation} control p99_ms",
    )


_BACKUP_LATENCY = Case(
    "backup-latency",
    "A full backup under load, on shared cores",
    backup_latency.measure,
    minutes=12,
    needs_load_generator=True,
    rows=[
        Row("Backup under load", "quiesce backup_s", "quiesce idle_s", "no clients", 1 / 2.5),
        Row("Backup under load", "quiesce backup_s", "quiesce undrained_s", "`--drain never`"),
        *_list_p99_rows("writes"),
        *_list_p99_rows("reads"),
        Row("Backup from a learner, under load", "learner backup_s", "quiesce backup_s", "drained voter"),
        _build_learner_row("writes"),
        _build_learner_row("reads"),
    ],
)


def _list_drain_rows(layout: drain.Layout) -> list[Row]:
    quiesce = f"{layout.name} quiesce"
    rows = []
    for operation in ("reads", "writes"):
        text = f"{layout.description}: p99 of {operation}"
        drained = f"{quiesce} {operation} backup p99_ms"
        undrained = f"{quiesce} {operation} undrained p99_ms"
        baseline = f"{quiesce} {operation} baseline p99_ms"
        control = f"{quiesce} {operation} control p99_ms"
        # The drain moves reads to the other nodes, which must not slow down the leader's writes.
        gain_goal = 3 if operation == "reads" else 1
        max_rise = 1.4 if operation == "reads" else 1.3
        slowest_text = f"{layout.description}: slowest of the {operation}"
        slowest = f"{quiesce} {operation} backup longest_ms"
        slowest_control = f"{quiesce} {operation} control longest_ms"
        rows += [
            Row(text, drained, baseline, "no backup", 1 / max_rise, control=control),
            Row(slowest_text, slowest, baseline, "p99 without a backup", 1 / 5),
            Row(text, drained, undrained, "`--drain never`", gain_goal),
            Row(f"{text}, control", control, baseline, "no backup"),
            Row(f"{slowest_text}, control", slowest_control, baseline, "p99 without a backup"),
        ]
        if layout is drain.CPU_LAYOUT:
            isolated = f"{quiesce} {operation} isolated p99_ms"
            rows.append(Row(f"{text}, isolated worker", isolated, baseline, "no backup", control=control))
    text = f"{layout.description}: backup of {{drain_records}} records"
    return [*rows, Row(text, f"{quiesce} backup_s", f"{quiesce} undrained_s", "`--drain never`")]


def _list_etcd_drain_rows(layout: drain.Layout) -> list[Row]:
    def compare(text: str, fact: str, reference: str) -> Row:
        ours, theirs = (f"{layout.name} {system} {fact}" for system in ("quiesce", "etcd"))
        return Row(f"{layout.description}: {text}", ours, theirs, reference)

    rows = [compare("backup of {drain_records} records", "backup_s", "etcd")]
    for operation in ("reads", "writes"):
        rows.append(compare(f"p99 of {operation}", f"{operation} backup p99_ms", "etcd's `snapshot save`"))
        rows.append(compare(f"p99 of {operation} without a backup", f"{operation} baseline p99_ms", "etcd"))
        rows.append(compare(f"p99 of {operation}, control", f"{operation} control p99_ms", "etcd's control"))
    return rows


_DRAIN = Case(
    "drain",
    "A full backup under load, with limits for each node",
    drain.measure,
    minutes=23,
    peers=["etcd"],
    needs_load_generator=True,
    rows=[row for layout in drain.LAYOUTS for row in _list_drain_rows(layout) + _list_etcd_drain_rows(layout)],
)


def _compare_bytes(text: str, fact: str, goal: float) -> Row:
    return Row(f"{text} after 1 % changed", f"1 % {fact}_bytes", "1 % full_bytes", "full backup", goal)


_SCATTERED_CHANGES = Case(
    "scattered-changes",
    "Bytes of incremental backups",
    scattered_changes.measure,
    minutes=6,
    rows=[
        _compare_bytes("First upload", "first_upload", 1 / 0.03),
        _compare_bytes("Mean upload", "mean_upload", 1 / 0.2),
        _compare_bytes("Mean download", "mean_download", 1 / 0.1),
    ],
)


def _compare_sizes(text: str, fact: str, max_growth: float) -> Row:
    text += " among {preloaded_records} records"
    return Row(text, f"large {fact}", f"small {fact}", "among {undo_records}", 1 / max_growth)


_RESTORE_POINTS = Case(
    "restore-points",
    "Marking the state before a change",
    operations.measure_marks,
    minutes=2,
    rows=[
        _compare_sizes("Restore point after 100 changes", "mark_s", 1.5),
        Row(
            "Restore point after 100 changes among {preloaded_records} records",
            "large mark_s",
            "tiny mark_s",
            "snapshot of 10",
            1 / 1.5,
        ),
    ],
)

_SMALL_UNDO = Case(
    "small-undo",
    "Undo of a small migration",
    operations.measure_small_undo,
    minutes=2,
    rows=[_compare_sizes("A property and 100 changes", "undo_s", 2)],
)

_LIVE_DIFF = Case(
    "live-diff",
    "Diff with the live database",
    operations.measure_live_diff,
    minutes=2,
    rows=[_compare_sizes("100 changes", "diff_s", 3)],
)

_LARGE_UNDO = Case(
    "large-undo",
    "Undo of a large statement",
    operations.measure_large_undo,
    minutes=4,
    rows=[Row("Undo of an UPDATE of {undo_records} records", "large undo_s", "large update_s", "the UPDATE", 1 / 2)],
)

_RECOVER = Case(
    "recover",
    "Recovery of a whole database",
    operations.measure_recovery,
    minutes=7,
    rows=[Row("`recover` of {huge_records} records", "recover load_s", "import load_s", "`import`", 1 / 1.2)],
)


def _compare_memory(text: str, kind: str) -> Row:
    return Row(text, f"quiesce {kind} memory_bytes", f"quiesce {kind} memory_limit_bytes", "documented limit")


def _list_restore_rows(text: str, kind: str) -> list[Row]:
    ours = f"quiesce {kind}"
    return [
        Row(text, f"{ours} restore_s", "postgresql snapshot restore_s", "PostgreSQL, without changes"),
        Row(f"{text}: CPU time of the parent process", f"{ours} parent_s", f"{ours} processor_s", "all processes", 10),
        Row(f"{text}: bytes written", f"{ours} written_bytes", f"{ours} store_bytes", "size of the store", 1 / 1.5),
    ]


_RESTORE = Case(
    "restore",
    "Restores with a unique index",
    restores.measure,
    minutes=18,
    peers=["postgresql"],
    rows=[
        *_list_restore_rows("Restore of {preloaded_records} records", "snapshot"),
        *_list_restore_rows("`--at end`, with 1 % updated", "updates"),
        Row("`--at end`, with new edges at a further 1 %, in a single run", "quiesce edges restore_s"),
        Row("Restore of {undo_records} records", "quiesce small restore_s"),
        Row("Restore of {medium_records} records", "quiesce medium restore_s"),
        _compare_memory("Peak memory of a process, with a worker for each core", "updates"),
        _compare_memory("Peak memory of a process, with eight workers", "eight workers"),
    ],
)


def _list_link_rows(transfer: str) -> list[Row]:
    rows = []
    for text, fact in ((f"Backup of {transfer}", "backup_s"), (f"Restore of {transfer}", "restore_s")):
        rows.append(Row(text, f"quiesce {fact}", "link transfer_s", "capacity of the link", 0.85))
        rows.append(_compare_costs(text, fact, "restic"))
    return rows


_LIMITED_CONNECTIONS = "Backup of {fast_link_mb} MB at 5 MB/s for each connection"
_FAST_LINK = Case(
    "fast-link",
    "A distant bucket",
    links.measure,
    minutes=8,
    peers=["restic"],
    rows=[
        *_list_link_rows("{fast_link_mb} MB at 100 Mbit/s"),
        Row(_LIMITED_CONNECTIONS, "quiesce limited_backup_s", "connection transfer_s", "one connection", 4),
        _compare_costs(_LIMITED_CONNECTIONS, "limited_backup_s", "restic"),
    ],
)


def _list_request_rows() -> list[Row]:
    lookups, reads = (f"quiesce python {load} rate" for load in ("sql lookups", "single reads"))
    return [
        _compare_rates("Single reads from Go", "single reads rate", "etcd", 0.5),
        _compare_rates("Single writes from Go", "single writes rate", "etcd", 0.5),
        _compare_rates("Single reads from Python", "python single reads rate", "etcd", 1.2),
        _compare_rates("Single writes from Python", "python single writes rate", "etcd", 1.0),
        Row("SQL lookups by key from asyncio", lookups, reads, "`get_one`", 0.4, is_rate=True),
        _compare_costs("Latency of a read from Go on an idle cluster", "idle reads p50_ms", "etcd"),
        _compare_costs("Latency of a write from Go on an idle cluster", "idle writes p50_ms", "etcd"),
        _compare_costs("Latency of a read from Python on an idle cluster", "python idle reads p50_ms", "etcd"),
        _compare_costs("Latency of a write from Python on an idle cluster", "python idle writes p50_ms", "etcd"),
    ]


_REQUESTS = Case(
    "requests",
    "Single requests, without TLS and tokens",
    partial(request_rates.measure_single_requests, is_secure=False),
    minutes=2,
    peers=["etcd"],
    needs_load_generator=True,
    rows=_list_request_rows(),
)

_SECURE_REQUESTS = replace(
    _REQUESTS,
    name="secure-requests",
    title="Single requests, with TLS and tokens",
    measure=partial(request_rates.measure_single_requests, is_secure=True),
)

_BATCHES = Case(
    "batches",
    "Reads and writes in batches",
    request_rates.measure_batches,
    minutes=2,
    peers=["etcd"],
    needs_load_generator=True,
    rows=[
        _compare_rates("Records read in batches", "batch reads rate", "etcd", 0.9),
        _compare_rates("Records written in batches", "batch writes rate", "etcd", 1.0),
        _compare_rates("Records written in batches, with a unique index", "unique writes rate", "etcd"),
    ],
)


def _compare_statements(text: str, kind: str) -> Row:
    return _compare_costs(text, f"small {kind} processor_ms", "orientdb")


_SQL = Case(
    "sql",
    "Processor time of SQL statements",
    sql_statements.measure,
    minutes=5,
    peers=["orientdb"],
    rows=[
        _compare_statements("One of {small_records} records by its key", "point"),
        _compare_statements("Range of 100 keys", "range"),
        _compare_statements("ORDER BY a key, LIMIT 10", "order"),
        _compare_statements("Two hops to 100 ends", "hops"),
    ],
)

_ORIENTDB = Case(
    "orientdb",
    "Import and export",
    orientdb_cases.measure,
    minutes=6,
    peers=["orientdb"],
    rows=[
        _compare_rates("Records imported from a file", "import_rate", "orientdb", 6),
        _compare_rates("Records exported to a file", "export_rate", "orientdb"),
    ],
)

_HOUSEKEEPING = Case(
    "housekeeping",
    "Pauses for checkpoints",
    housekeeping.measure,
    minutes=2,
    rows=[
        Row(
            "The applier's pauses for a checkpoint and its removal, with {table_files} table files", "quiesce pause_ms"
        ),
        Row(
            f"Longest time without a write as a state transfer starts, with syncs of {housekeeping.SYNC_MS} ms",
            "transfer gap_ms",
            "control gap_ms",
            "no transfer",
            1 / 3,
        ),
    ],
)

# In the order of the table.
CASES = [
    _FULL_BACKUPS,
    _BACKUP_SPEED,
    _DRAIN,
    _BACKUP_LATENCY,
    _SCATTERED_CHANGES,
    _FAST_LINK,
    _HOUSEKEEPING,
    _RESTORE_POINTS,
    _SMALL_UNDO,
    _LIVE_DIFF,
    _LARGE_UNDO,
    _RECOVER,
    _RESTORE,
    _REQUESTS,
    _SECURE_REQUESTS,
    _BATCHES,
    _SQL,
    _ORIENTDB,
]
