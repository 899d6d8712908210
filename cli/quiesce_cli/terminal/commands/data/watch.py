"""quiesce databases watch: streams a database's changes as they are committed."""

import base64
from typing import Any

import click

from quiesce.client.watch import RawWatchedRecord, RawWatchEvent
from quiesce.records import RecordKind
from quiesce.records.changes import describe_schema_change, format_statement_id
from quiesce.text import escape_to_single_line, format_rfc3339, format_size, format_time
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.target import cluster_option, get_long_timeout_s

_MAX_BODY_CHARACTERS = 200


@click.command(name="watch")
@click.option("--database", required=True, metavar="NAME", help="The database to watch.")
@click.option(
    "--after",
    metavar="TOKEN",
    help="Resume after this token from an earlier watch. By default, only new changes are shown.",
)
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Exit after N transactions.")
@cluster_option
@pass_output
def watch_database(output: Output, database: str, after: str | None, limit: int | None, cluster: str) -> None:
    """Stream a database's changes as they are committed. Press Ctrl-C to stop.

    $ quiesce databases watch --database shop --output json

    Each transaction is printed once, in commit order, with a token that you can pass to --after to resume. If a node
    fails, the watch continues on another node. Long records are truncated unless you use --output json or wide.

    This command requires continuous backup, because it reads the change log kept for that purpose. To enable
    continuous backup, use `quiesce policies create` with --continuous.
    """
    count = 0
    token = None
    client = connect_cluster(cluster, get_long_timeout_s())
    try:
        for event in client.raw.watch(database, after=after):
            if token is None:
                output.print_message(f"Watching after {event.token}", token=str(event.token))
            if event.change.statement_id:
                _print_event(output, event)
                count += 1
            token = event.token
            if count == limit:
                return
    except BaseException:
        if token is not None and not output.json:
            output.print_message(f"To continue, add: --after {token}")
        raise


def _print_event(output: Output, event: RawWatchEvent) -> None:
    if output.structured:
        output.print_item("change", _event_to_json(event), "")
        return
    user = f" by {event.change.user}" if event.change.user else ""
    statement = format_statement_id(event.change.statement_id)
    lines = [f"{format_time(event.change.time_ms)} statement {statement}{user}, token {event.token}"]
    if event.schema is not None:
        advice = ": scan again" if event.schema.rescan else ""
        lines.append(f"  {escape_to_single_line(describe_schema_change(event.schema))}{advice}")
    is_wide = output.output_format == "wide"
    lines += [f"  {_describe_record(changed, is_wide=is_wide)}" for changed in event.records]
    output.print_text("\n".join(lines))


def _describe_record(changed: RawWatchedRecord, *, is_wide: bool) -> str:
    words = [changed.action, str(changed.rid), changed.class_name]
    if changed.action != "delete":
        content = _describe_content(changed)
        if len(content) > _MAX_BODY_CHARACTERS and not is_wide:
            content = f"{content[:_MAX_BODY_CHARACTERS]}…"
        words += [f"v{changed.version}", content]
    return escape_to_single_line(" ".join(filter(None, words)))


def _describe_content(changed: RawWatchedRecord) -> str:
    if (record := changed.record) is not None:
        is_blob = record.kind is RecordKind.BLOB
        return f"blob of {format_size(len(record.body))}" if is_blob else record.body.decode(errors="replace")
    if not changed.link_change:
        return ""
    words = []
    for links in changed.link_change.fields:
        words += [links.name, *(f"-{link}" for link in links.removed), *(f"+{link}" for link in links.added)]
    return " ".join(words)


def _event_to_json(event: RawWatchEvent) -> dict[str, Any]:
    return {
        "token": str(event.token),
        "position": str(event.token.position),
        "time_ms": event.change.time_ms,
        "time": format_rfc3339(event.change.time_ms),
        "database_id": event.change.database_id,
        "user": event.change.user,
        "statement_id": format_statement_id(event.change.statement_id),
        "records": list(map(_record_to_json, event.records)),
        "rescan": event.change.schema.rescan,
        "schema": event.schema,
    }


def _record_to_json(changed: RawWatchedRecord) -> dict[str, Any]:
    json_form: dict[str, Any] = {"action": changed.action, "rid": str(changed.rid), "class": changed.class_name or None}
    if changed.action == "link":
        vertex = changed.decode()
        json_form.update(version=vertex.version, added_links=vertex.added_links, removed_links=vertex.removed_links)
    if (record := changed.record) is None:
        return json_form
    if record.kind is RecordKind.BLOB:
        return {**json_form, "version": record.version, "blob": base64.b64encode(record.body).decode()}
    # The body is a string, because some JSON parsers would lose the precision of its numbers.
    return {**json_form, "version": record.version, "body": record.body.decode(errors="replace")}
