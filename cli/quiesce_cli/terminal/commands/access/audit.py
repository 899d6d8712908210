"""quiesce users audit: who did what."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any

import click

from quiesce import reasons
from quiesce.audit import hash_entry
from quiesce.client import Client
from quiesce.rpc.conversion import to_datetime, to_protos
from quiesce.text import clock_ms, format_amount, format_time, parse_duration_ms
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.options import LONG_TIMEOUT_S, ParsedValue, cluster_option
from quiesce_cli.terminal.output import Column, Output, pass_output

# Between the names in a value of a subject, such as `roles=admin databases=shop,blog`.
_SEPARATORS = re.compile(r"[ ,=()]")


def _parse_since_ms(text: str) -> int:
    """Return a time in Unix milliseconds, given as a duration until now or as a time."""
    try:
        return clock_ms() - parse_duration_ms(text)
    except ValueError:
        try:
            return int(datetime.fromisoformat(text).timestamp() * 1000)
        except (ValueError, OverflowError):
            raise ValueError(f"`{text}` is neither a duration such as 7d nor a time such as 2026-12-20T10:00") from None


@click.command(name="audit")
@click.option(
    "--since",
    type=ParsedValue("time", _parse_since_ms),
    metavar="TIME",
    default="24h",
    show_default=True,
    help="Only entries since this time, or of the last hours or days.",
)
@click.option("--user", default="", help="Only calls of this user.")
@click.option("--call", default="", help="Only these calls, for example Users or Databases/Drop.")
@click.option("--about", default="", metavar="NAME", help="Only calls about this database, snapshot or user.")
@click.option("--verify", is_flag=True, help="List nothing, but check the whole log for missing and changed entries.")
@click.option("--contains", default="", metavar="HASH", help="Verify, and check that an entry has this hash.")
@cluster_option
@pass_output
def show_audit_log(
    output: Output, since: int, user: str, call: str, about: str, verify: bool, contains: str, cluster: str
) -> None:
    """Show who did what, from where, and with what result. The newest entry is last.

    $ quiesce users audit --since 7d --user ada

    The audit log has log-ins, refused calls, exports, scans, and calls that change databases, backups, nodes or users.
    Entries are kept for 90 days.

    --verify compares the copies of all nodes. Each entry has the hash of the one before. A person with the key of a
    node could write the whole log again. To find this, keep the printed hash on another machine, and give it to
    --contains later.
    """
    client = connect_cluster(cluster, LONG_TIMEOUT_S)
    if verify or contains:
        _verify_audit_log(output, client, contains)
        return
    entries = [
        entry
        for entry in to_protos(client.audit.list_entries(since=to_datetime(since)))
        if user in ("", entry.user) and call.lower() in entry.call.lower() and _is_about(entry, about)
    ]
    columns: list[Column[AuditEntry]] = [
        Column("time", "time_ms", format_time),
        Column("user"),
        Column("from", "source"),
        Column("call"),
        Column("result", lambda entry: f"{entry.result} ({entry.count:,} times)" if entry.count > 1 else entry.result),
        Column("about", lambda entry: ", ".join(f"{name} {value}" for name, value in sorted(entry.subject.items()))),
        Column("daemon", wide=True),
    ]
    output.print_rows(entries, columns, {"entries": list(map(_add_hash, entries))})


def _is_about(entry: AuditEntry, name: str) -> bool:
    return not name or any(name == value or name in _SEPARATORS.split(value) for value in entry.subject.values())


def _add_hash(entry: AuditEntry) -> dict[str, Any]:
    return {**to_json_form(entry), "hash": hash_entry(entry).hex()}


def _verify_audit_log(output: Output, client: Client, expected_hash: str) -> None:
    verified, unverified_nodes = client.audit.verify()
    entries = to_protos(verified)
    if expected_hash and expected_hash.lower() not in {hash_entry(entry).hex() for entry in entries}:
        raise reasons.audit_log_changed(
            detail=f"no entry has the hash {expected_hash}, unless the entry was too old and deleted"
        )
    newest = {entry.chain: entry for entry in entries}
    chain_heads = list(map(_add_hash, newest.values()))
    lines = [f"{format_amount(len(entries), 'entries')} verified. Nothing is missing or changed."]
    lines += [
        f"Newest entry of the chain `{head['chain']}`: {head['number']:,}, hash {head['hash']}" for head in chain_heads
    ]
    if unverified_nodes:
        lines.append(
            f"Not verified, because they do not serve: the copies of node {', '.join(map(str, unverified_nodes))}"
        )
    json_form = {"entries": len(entries), "newest": chain_heads, "nodes_not_verified": unverified_nodes}
    output.print_result(json_form, "\n".join(lines))
