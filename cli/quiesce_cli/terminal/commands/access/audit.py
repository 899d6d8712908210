"""quiesce users audit: lists the entries of the audit log, and verifies its hash chains."""

import re
from contextlib import suppress
from typing import Any

import click

from quiesce.audit import hash_entry
from quiesce.client import Client
from quiesce.errors import AuditLogChanged, NotAllowed, NotInAuditLog
from quiesce.rpc.conversion import to_datetime, to_protos
from quiesce.text import format_amount, format_time
from quiesce.time_parser import parse_past_time_ms
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.options import ParsedValue
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import cluster_option, get_long_timeout_s
from quiesce_core.snapshot.manifest import is_generated_snapshot_id

# Splits a subject value such as `roles=admin databases=shop,blog` into names.
_SEPARATORS = re.compile(r"[ ,=()]")


@click.command(name="audit")
@click.option(
    "--since",
    type=ParsedValue("time", parse_past_time_ms),
    metavar="TIME",
    default="24h",
    show_default=True,
    help="Only show entries since this time, either relative (7d) or absolute (2026-12-20T10:00).",
)
@click.option("--user", default="", help="Only show calls made by this user.")
@click.option(
    "--call", default="", help="Only show API calls whose name contains this text, for example Users or Databases/Drop."
)
@click.option(
    "--about", default="", metavar="NAME", help="Only show calls that involve this database, snapshot or user."
)
@click.option(
    "--verify", is_flag=True, help="Check the entire audit log for missing or modified entries instead of listing it."
)
@click.option(
    "--contains",
    default="",
    metavar="HASH",
    help="Verify the audit log, and fail unless it contains an entry with this hash.",
)
@cluster_option
@pass_output
def show_audit_log(
    output: Output, since: int, user: str, call: str, about: str, verify: bool, contains: str, cluster: str
) -> None:
    """Show or verify the audit log.

    $ quiesce users audit --since 7d --user ada

    The audit log records who did what, from where, and with what result. It covers logins, rejected calls, exports,
    scans, and changes to databases, backups, nodes and users. Entries are listed oldest first, and are kept for 90
    days.

    Each entry contains the hash of the previous entry. --verify checks these hashes and compares the copies of the log
    on all nodes. An attacker with a node's private key could still rewrite the entire log. To detect that, copy the
    hash printed by --verify to another machine, and pass it to --contains later.
    """
    client = connect_cluster(cluster, get_long_timeout_s())
    if verify or contains:
        _verify_audit_log(output, client, contains)
        return

    def matches_filters(entry: AuditEntry) -> bool:
        return user in ("", entry.user) and call.lower() in entry.call.lower() and _is_about(entry, about)

    recent_entries = to_protos(client.audit.list_entries(since=to_datetime(since)))
    entries = [entry for entry in recent_entries if matches_filters(entry)]
    if not entries and (user or about):
        _check_names_exist(client, user, about)
    columns: list[Column[AuditEntry]] = [
        Column("time", "time_ms", format_time),
        Column("user"),
        Column("from", "source"),
        Column("call"),
        Column("result", lambda entry: f"{entry.result} ({entry.count:,} times)" if entry.count > 1 else entry.result),
        Column("about", lambda entry: ", ".join(f"{name} {value}" for name, value in sorted(entry.subject.items()))),
        Column("daemon", wide=True),
    ]
    output.print_rows(entries, columns, {"entries": list(map(_entry_to_json, entries))})


def _check_names_exist(client: Client, user: str, about: str) -> None:
    """Raise NotInAuditLog for a filter that names nothing, so that a misspelt name does not look like idleness."""
    entries = to_protos(client.audit.list_entries())
    user_names = {entry.user for entry in entries}
    # Other entries also record the names that callers have misspelt.
    succeeded = [entry for entry in entries if entry.result == "OK"]
    database_names: set[str] = set()
    # An auditor may read nothing but the log.
    with suppress(NotAllowed):
        user_names.update(known.name for known in client.users.list())
    with suppress(NotAllowed):
        database_names.update(database.name for database in client.raw.list_databases())

    def is_known(name: str) -> bool:
        return not name or name in user_names or any(_is_about(entry, name) for entry in succeeded)

    if not is_known(user):
        raise NotInAuditLog(name=user, kind="user")
    # A scheduled snapshot has no entries.
    if not (is_known(about) or about in database_names or is_generated_snapshot_id(about)):
        raise NotInAuditLog(name=about, kind="user or database")


def _is_about(entry: AuditEntry, name: str) -> bool:
    return not name or any(name == value or name in _SEPARATORS.split(value) for value in entry.subject.values())


def _entry_to_json(entry: AuditEntry) -> dict[str, Any]:
    return {**to_json_form(entry), "hash": hash_entry(entry).hex()}


def _verify_audit_log(output: Output, client: Client, expected_hash: str) -> None:
    """Verify the log and print the newest hash of each chain. If `expected_hash` is set, an entry must match it."""
    verified, unverified_nodes = client.audit.verify()
    entries = to_protos(verified)
    if expected_hash and expected_hash.lower() not in {hash_entry(entry).hex() for entry in entries}:
        raise AuditLogChanged(
            detail=f"no entry has the hash {expected_hash} (this is expected if the entry has expired)"
        )

    newest_by_chain = {entry.chain: entry for entry in entries}
    chain_heads = list(map(_entry_to_json, newest_by_chain.values()))
    lines = [f"{format_amount(len(entries), 'entries')} verified. No entries are missing or modified."]
    lines += [
        f"Newest entry in chain `{head['chain']}`: {head['number']:,}, hash {head['hash']}" for head in chain_heads
    ]
    if unverified_nodes:
        node_ids = ", ".join(map(str, unverified_nodes))
        lines.append(f"The log was not verified on these nodes, because they are not serving: {node_ids}")
    json_form = {"entries": len(entries), "newest": chain_heads, "nodes_not_verified": unverified_nodes}
    output.print_result(json_form, "\n".join(lines))
