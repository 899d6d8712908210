"""quiesce backup: takes a snapshot, and shows its progress."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from quiesce.client.blocking.coordinator import Backups
from quiesce.errors import NodesDiverged
from quiesce.limits import LABEL_KEEP_DAYS
from quiesce.rpc.conversion import stream_protos, to_protos
from quiesce.text import format_amount, format_size, parse_retention_ms
from quiesce.v1.backups_pb2 import BackupCandidate
from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.completion import complete_databases, complete_nodes, complete_policies
from quiesce_cli.terminal.formatting import (
    RepositoryWaitPrinter,
    build_snapshot_properties,
    format_diverged_nodes,
    format_drain_decision,
    format_fallback,
    format_job_event,
    format_job_label,
    format_properties,
)
from quiesce_cli.terminal.habits import VERB_HABITS
from quiesce_cli.terminal.options import RATE, SECONDS, ParsedValue, names_option
from quiesce_cli.terminal.output import Column, Output, StagedProgress, pass_output
from quiesce_cli.terminal.repository_options import NAMED_REPOSITORY
from quiesce_cli.terminal.source.files import add_passphrase_option
from quiesce_cli.terminal.target import ProtectingCommand, coordinator_option
from quiesce_core.base.advanced_option import AdvancedOption

# The options that a single backup and a policy share. Each has the name of a key of `BackupOptions`.
_BACKUP_OPTIONS = (
    names_option(
        "--database",
        "databases",
        shell_complete=complete_databases,
        help="Back up only this database. Can be repeated.",
    ),
    click.option(
        "--repository",
        type=NAMED_REPOSITORY,
        metavar="NAME",
        help="Repository to back up to, as named in the coordinator's configuration.",
    ),
    click.option("--rate-limit", type=RATE, help="Maximum bytes read per second, for example 50M."),
    click.option(
        "--lease",
        cls=AdvancedOption,
        type=SECONDS,
        help="How long the replica being backed up stays out of service if the coordinator crashes.",
    ),
    click.option(
        "--drain",
        cls=AdvancedOption,
        type=click.Choice(("auto", "always", "never")),
        help="Whether to take a replica out of service while it is backed up. `auto` falls back to a serving replica "
        "if none can be drained.  [default: auto]",
    ),
)


def add_backup_options[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Add the options that `quiesce backup` and the policy commands share."""
    for option in reversed(_BACKUP_OPTIONS):
        function = option(function)
    return function


class _BackupCommand(ProtectingCommand):
    """Explains why an argument is rejected, because users of other backup tools tend to pass a path or a verb."""

    allow_extra_args = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        extra_args = super().parse_args(ctx, args)
        if not extra_args or ctx.resilient_parsing:
            return extra_args
        if extra_args[0] in VERB_HABITS:
            hint = "This command takes a backup, and has no subcommands. For existing backups, use `quiesce snapshots`."
        else:
            hint = (
                "This command backs up the cluster's databases, not files. "
                "Use --database NAME to select a database, or --repository NAME to choose where the backup is stored."
            )
        raise click.UsageError(f"Unexpected argument `{extra_args[0]}`. {hint}", ctx)


@click.command(name="backup", cls=_BackupCommand, guarded_options=("replaces_original", "create_repository"))
@click.option(
    "--policy",
    metavar="NAME",
    shell_complete=complete_policies,
    help="Use this policy's settings, copies and retention. Without it or --keep-for, the snapshot never expires.",
)
@click.option("--label", metavar="LABEL", help="Unique name that you can use instead of the id, such as before-v1.4.2.")
@click.option(
    "--keep-for",
    type=ParsedValue("duration", lambda text: parse_retention_ms(text, minimum=1000) / 1000),
    help=f"With --policy, keep the snapshot at least this long (default with --label: {LABEL_KEEP_DAYS}d). Without a "
    "policy, delete it after this time.",
)
@add_backup_options
@click.option(
    "--node",
    "node_id",
    cls=AdvancedOption,
    shell_complete=complete_nodes,
    type=click.IntRange(min=1),
    metavar="ID",
    help="Voter or learner to read the backup from (default: chosen automatically).",
)
@click.option("--full", is_flag=True, help="Upload all records instead of reusing data from earlier snapshots.")
@click.option(
    "--create-repository",
    cls=AdvancedOption,
    is_flag=True,
    help="If the repository no longer exists, create an empty one with the object lock period that it had. Only "
    "works for unencrypted repositories.",
)
@click.option(
    "--replaces-original",
    cls=AdvancedOption,
    is_flag=True,
    help="Confirm that this restored cluster replaces the original one, and may back up into its repository. Needed "
    "only once, so do not put it into a script.",
)
@click.option(
    "--request-id",
    metavar="ID",
    help="Idempotency key. With an id that was used before, follow that backup instead of starting another.",
)
@click.option("--fail-if-busy", is_flag=True, help="Fail at once if another backup is running, instead of waiting.")
@click.option(
    "--save",
    "file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Also write the snapshot to FILE, as `quiesce snapshots save` does.",
)
@click.option("--plain", cls=AdvancedOption, is_flag=True, help="Do not encrypt the file of --save.")
@click.option("--overwrite", cls=AdvancedOption, is_flag=True, help="Replace the file of --save if it exists.")
@add_passphrase_option
@click.option("--dry-run", is_flag=True, help="Show which replica would be used and why, without starting a backup.")
@click.option(
    "--detach",
    is_flag=True,
    help="Start the backup and return immediately. Watch its progress with `quiesce jobs show --watch`.",
)
@coordinator_option
@pass_output
def run_backup(
    output: Output,
    /,
    file: Path | None,
    plain: bool,
    overwrite: bool,
    passphrase_file: Path | None,
    dry_run: bool,
    detach: bool,
    coordinator: str,
    **options: Any,
) -> None:
    """Back up the cluster's databases without interrupting service.

    $ quiesce backup --policy nightly --label "before-migration-$(date +%s)"

    The backup drains one replica (takes it out of service), reads a consistent snapshot from it, and returns it to
    service. If no replica can be spared, because a node is down or the cluster has only one node, the backup reads
    from a serving replica at low priority. If the cluster has a healthy backup replica (see `quiesce nodes
    backup-replica`), the backup reads that node and drains none. If another backup is running, this one waits for its
    turn.

    Ctrl-C does not cancel the backup. Use `quiesce jobs` to follow its progress. To see each step, add `--output wide`.
    """
    for name in ("policy", "label", "request_id"):
        # An unset shell variable must not silently produce a snapshot that never expires, or a second snapshot.
        if options[name] == "":
            raise click.UsageError(f"The value of --{name.replace('_', '-')} is empty.")
    if file is not None:
        _check_save_options(file, overwrite=overwrite, detach=detach)
    elif plain or overwrite:
        raise click.UsageError("--plain and --overwrite require --save FILE.")
    client = connect_coordinator(coordinator)
    if dry_run:
        _preview_backup(output, client.backups, options)
        return

    passphrase = ""
    if file is not None:
        # Imported here, because a backup without a file does not need the repository code.
        from quiesce_cli.terminal.commands.backups.snapshot_save import prepare_save

        target = options["repository"]
        if options["policy"] and not target:
            target = client.policies.get(options["policy"]).proto.spec.repository
        passphrase = prepare_save(client, target, passphrase_file, plain=plain)
    backup = client.backups.create(**options)
    if detach:
        job = next(stream_protos(backup.watch())).job
        state = format_enum(job, "state")
        output.print_result(job, f"Backup {job.id}: {state}. Follow it with: quiesce jobs show --watch {job.id}")
        return
    job = follow_backup(output, coordinator, stream_protos(backup.watch()))
    if file is not None:
        from quiesce_cli.terminal.commands.backups.snapshot_save import save_new_snapshot
        from quiesce_cli.terminal.source.point import Source

        # Read through the coordinator, which has the repository's key and credentials.
        repository_name = client.snapshots.list_repositories(job.repository)[0].name
        source = Source(repository_name, coordinator, passphrase_file=passphrase_file, snapshot=job.snapshot_id)
        save_new_snapshot(output, source, file, options["databases"], passphrase, plain=plain, overwrite=overwrite)


def _check_save_options(file: Path, *, overwrite: bool, detach: bool) -> None:
    """Check that the file can be written, so that a mistake does not show only after a long backup."""
    from quiesce_core.base.durable_files import OutputFile

    if detach:
        raise click.UsageError("--save cannot be combined with --detach, because this command writes the file.")
    if str(file) == "-":
        raise click.UsageError("--save needs a path, because the file is read back to verify it.")
    OutputFile(file, overwrite=overwrite).discard()


def _preview_backup(output: Output, backups: Backups, options: dict[str, Any]) -> None:
    """Show which replica a backup would read now, whether it would drain that replica, and why."""
    candidates = to_protos(backups.preview(**options))
    selected = candidates[0]

    def format_choice(candidate: BackupCandidate) -> str:
        if candidate == selected:
            return "used"
        return "next" if candidate.eligible else "not eligible"

    columns = [Column("node", "node_id", str), Column("choice", format_choice), Column("reason")]
    output.print_rows(candidates, columns, selected, candidates=candidates)
    if not output.json:
        output.print_message(f"Drained: {format_drain_decision(selected.drained, selected.drain_reason)}")


def follow_backup(output: Output, coordinator: str, responses: Iterator[JobProgress], *, detailed: bool = False) -> Job:
    """Show the progress of a backup job until it finishes, print the new snapshot, and return the job.

    Text output is limited to ten lines unless `detailed` is set.

    Raises:
        NodesDiverged: the snapshot was published, but a node's records differed from it at the same log position.
    """
    detailed = detailed or output.output_format != "text"
    job = _show_backup_progress(output, responses, detailed=detailed)
    if job.backup.reread_reason:
        output.print_message(
            "Warning: the incremental backup did not match the replica's checksums, so all records were read again: "
            f"{job.backup.reread_reason}. The new snapshot is correct. See docs/how-backups-work.md."
        )
    if job.backup.label_ambiguous:
        output.print_message(
            f"Warning: the label `{job.backup.request.label}` was used before, so it is now ambiguous. Refer to this "
            f"snapshot by its id, {job.snapshot_id}, and give each backup a label of its own."
        )

    details = connect_coordinator(coordinator).snapshots.get(job.snapshot_id, repository=job.repository).proto
    properties = (
        build_snapshot_properties(details.summary) if detailed else _build_brief_properties(job, details.summary)
    )
    properties["Label"] = format_job_label(job)
    properties["Retention"] = job.backup.retention
    output.print_result(job, format_properties(properties), snapshot=details.summary)
    if job.backup.diverged_nodes:
        raise NodesDiverged(snapshot_id=job.snapshot_id, nodes=format_diverged_nodes(job))
    return job


def _build_brief_properties(job: Job, summary: SnapshotSummary) -> dict[str, str]:
    """Return what a backup contains and where it was read, without the details of how it is stored."""
    properties = build_snapshot_properties(summary)
    size = f"{format_amount(summary.records, 'records')}, {format_size(summary.bytes_raw)}"
    if job.backup.drained:
        source = f"node {summary.node_id}, which was drained"
    else:
        source = f"node {summary.node_id}, which was not drained ({job.backup.drain_reason})"
    if job.attempts > 1:
        source += f". This was attempt {job.attempts}; see `quiesce jobs show {job.id}`"
    return {
        **{name: properties[name] for name in ("Snapshot", "Label", "Databases")},
        "Size": f"{size}, uploaded {format_size(summary.bytes_uploaded)}",
        "Read from": source,
        "Fallback": format_fallback(job.backup.fallback_reason),
        "Protection": properties["Protection"],
    }


def _show_backup_progress(output: Output, responses: Iterator[JobProgress], *, detailed: bool) -> Job:
    """Show the progress of a backup job until it finishes, and return the job's final state.

    With `detailed`, also print every job event, and report progress even if the output is not a terminal.
    """
    job = Job()
    waits = RepositoryWaitPrinter(output)
    has_reported_queue = False
    try:
        with ExitStack() as stack:
            bars = StagedProgress(output, stack)
            for response in responses:
                if not job.id:
                    output.print_message(f"Backup {response.job.id}", job_id=response.job.id)
                if response.HasField("job"):
                    job = response.job

                progress = response.progress
                if detailed:
                    # The events already report waits for the repository.
                    for event in response.events:
                        output.print_message(format_job_event(event), job_id=job.id, event=event)
                else:
                    waits.show(progress.repository_wait)
                    if progress.waiting_for and not has_reported_queue:
                        has_reported_queue = True
                        output.print_message(f"Waiting for {progress.waiting_for}.")

                if not (detailed or output.animated):
                    continue
                # The unit identifies the stage. A backup first indexes any pack files that failed attempts uploaded,
                # then takes the snapshot. Steps without a unit report no progress.
                if progress.unit == "packs":
                    bars.show_stage("Earlier uploads", progress.done, progress.total, progress.unit)
                elif progress.unit:
                    uploaded = progress.uploaded_bytes if output.json else format_size(progress.uploaded_bytes)
                    bars.show_stage("Snapshot", progress.done, progress.total, progress.unit, uploaded=uploaded)
    except KeyboardInterrupt:
        if job.id:
            output.print_message(f"The backup continues. Follow it with: quiesce jobs show --watch {job.id}")
        raise
    return job
