"""quiesce audit: who did what."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any

import click

from quiesce import reasons
from quiesce.audit import hash_entry
from quiesce.client import Client
from quiesce.text import clock_ms, format_amount, format_time, parse_duration_ms
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce_tools.cli.options import LONG_TIMEOUT_S, Decorated, ParsedValue, cluster_option, find_credentials
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.json_forms import fields_to_json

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


def _add_filter_options(function: Decorated) -> Decorated:
    """Add the options that select entries."""
    options = [
        click.option(
            "--since", type=ParsedValue("time", _parse_since_ms), metavar="TIME", default="24h", show_default=True,
            help="Only entries since this time, or of the last hours or days.",
        ),
        click.option("--user", default="", help="Only calls of this user."),
        click.option("--call", default="", help="Only these calls, for example Users or Databases/Drop."),
        click.option("--about", default="", metavar="NAME", help="Only calls about this database, snapshot or user."),
    ]  # fmt: skip
    for option in reversed(options):
        function = option(function)
    return function


@click.group(name="audit", invoke_without_command=True)
@_add_filter_options
@cluster_option
@click.pass_context
def audit_group(ctx: click.Context, /, cluster: str, **filters: Any) -> None:
    """Show who did what, from where, and with what result. Without a subcommand: list.

    $ quiesce audit --since 7d --user ada
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_entries, cluster=cluster, **filters)


@audit_group.command(name="list")
@_add_filter_options
@cluster_option
@pass_output
def list_entries(output: Output, since: int, user: str, call: str, about: str, cluster: str) -> None:
    """List the entries of the audit log, the newest last.

    $ quiesce audit list --since 90d --output json

    It has log-ins, refused calls, exports, scans, and calls that change databases, backups, nodes or users. Entries
    are kept for 90 days.
    """
    with Client(cluster, timeout_s=LONG_TIMEOUT_S, **find_credentials(cluster)) as client:
        entries = [
            entry
            for entry in client.audit.list_entries(since_ms=since)
            if (not user or entry.user == user)
            and call.lower() in entry.call.lower()
            and (
                not about
                or any(about in _SEPARATORS.split(value) or about == value for value in entry.subject.values())
            )
        ]
    rows = [
        [
            format_time(entry.time_ms),
            entry.user or "-",
            entry.source or "-",
            entry.call or "-",
            f"{entry.result} ({entry.count:,} times)" if entry.count > 1 else entry.result,
            ", ".join(f"{name} {value}" for name, value in sorted(entry.subject.items())),
            entry.daemon,
        ]
        for entry in entries
    ]
    columns = ("time", "user", "from", "call", "result", "about", "daemon")
    output.print_table(columns, rows, {"entries": [_entry_to_json(entry) for entry in entries]}, wide=("daemon",))


def _entry_to_json(entry: AuditEntry) -> dict[str, Any]:
    names = ("time_ms", "user", "source", "call", "result", "count", "daemon", "chain", "number", "recorded_ms")
    return {
        **fields_to_json(entry, *names),
        "subject": dict(entry.subject),
        "previous_hash": entry.previous_hash.hex(),
        "hash": hash_entry(entry).hex(),
    }


@audit_group.command("verify")
@click.option(
    "--contains",
    "expected_hash",
    default="",
    metavar="HASH",
    help="Also check that the entry with this hash still exists.",
)
@cluster_option
@pass_output
def verify_audit_log(output: Output, expected_hash: str, cluster: str) -> None:
    """Check that no entry is missing or changed.

    $ quiesce audit verify

    The command compares the copies of all nodes. Each entry has the hash of the one before. A person with the key of a
    node could write the whole log again. To find this, keep the printed hash on another machine, and give it to
    --contains later.
    """
    with Client(cluster, timeout_s=LONG_TIMEOUT_S, **find_credentials(cluster)) as client:
        entries, unverified_nodes = client.audit.verify()
    if expected_hash and expected_hash.lower() not in {hash_entry(entry).hex() for entry in entries}:
        raise reasons.audit_log_changed(
            detail=f"no entry has the hash {expected_hash}, unless the entry was too old and deleted"
        )
    newest = {entry.chain: entry for entry in entries}
    chain_heads = [
        {**fields_to_json(entry, "chain", "number"), "hash": hash_entry(entry).hex()} for entry in newest.values()
    ]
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
