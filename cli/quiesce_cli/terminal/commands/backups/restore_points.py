"""quiesce restore-points: names the current log position in the archive, and lists such names."""

import shlex

import click

from quiesce.records.changes import ChangePosition
from quiesce.text import format_time
from quiesce.v1.recovery_target_pb2 import RestorePoint
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.formatting import format_properties
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.repository_options import add_source_cluster_option
from quiesce_cli.terminal.source.options import add_source_options
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.source.routes import open_route
from quiesce_cli.terminal.target import ProtectingCommand, coordinator_option


@click.group(name="restore-points")
def restore_points_group() -> None:
    """Create and list restore points. They require continuous backup.

    $ quiesce restore-points create before-v1.4.2

    A restore point is a name for a log position. You can use it wherever a point in time is accepted, for as long as
    the recovery window covers it.
    """


@restore_points_group.command(name="create", cls=ProtectingCommand)
@click.argument("name", required=False)
@click.option(
    "--request-id",
    default="",
    metavar="ID",
    help="Idempotency key. With an id that was used before, show that restore point instead of failing.",
)
@coordinator_option
@pass_output
def create_restore_point(output: Output, name: str | None, request_id: str, coordinator: str) -> None:
    """Name the current state, and wait until it is archived.

    $ quiesce restore-points create before-v1.4.2

    This takes the same short time for a database of any size. When the command succeeds, the restore point survives
    the loss of the cluster. Copies of the repository receive it later.

    Without NAME, the command stores nothing. It only waits until the regular upload has archived all writes so far,
    and requires the `write` right instead of the `backup` right.
    """
    point = connect_coordinator(coordinator).restore_points.create(name, request_id=request_id).proto
    position = ChangePosition.from_message(point.position)
    if name is None:
        output.print_result(point, f"All writes up to log position {position} can be restored from {point.repository}.")
        return
    lines = {
        "Restore point": point.name,
        "Log position": f"{position}, of {format_time(point.time_ms)}",
        "Repository": point.repository,
        "Retention": point.retention,
        "To go back": f"quiesce undo --since {shlex.quote(point.name)} --user USER --database DATABASE",
    }
    output.print_result(point, format_properties(lines))


@restore_points_group.command(name="list")
@add_source_options
@add_source_cluster_option
@pass_output
def list_restore_points(output: Output, /, source: Source) -> None:
    """List the restore points in the recovery window, oldest first.

    $ quiesce restore-points list
    """
    points = open_route(source).list_restore_points()
    output.print_rows(points, _COLUMNS, {"restore_points": points})


_COLUMNS: list[Column[RestorePoint]] = [
    Column("time", "time_ms", format_time),
    Column("position", format=ChangePosition.from_message),
    Column("user"),
    Column("cluster", "cluster_id", wide=True),
    Column("name"),
]
