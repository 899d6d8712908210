"""quiesce databases diff-exports: compares export files without a cluster."""

from dataclasses import asdict
from pathlib import Path

import click

from quiesce.errors import ExportsDiffer
from quiesce.text import format_amount
from quiesce_cli.terminal.options import count_option
from quiesce_cli.terminal.output import Output, pass_output


@click.command("diff-exports")
@click.argument("left", type=click.Path(path_type=Path))
@click.argument("right", type=click.Path(path_type=Path))
@click.option(
    "--ignore-versions", is_flag=True, help="Ignore record version numbers, which OrientDB changes on import."
)
@count_option(
    "--limit", type=click.IntRange(min=0), default=100, help="Maximum number of differences to show, or 0 for no limit."
)
@pass_output
def diff_export_files(output: Output, left: Path, right: Path, ignore_versions: bool, limit: int) -> None:
    """Compare two files in OrientDB's export format. No cluster is needed.

    $ quiesce databases diff-exports before.json.gz after.json.gz

    The command compares all records and schema definitions. It ignores the order of fields and set elements, and
    OrientDB's internal records. Everything else must match exactly, including types and the digits of numbers. The
    files can be of any size, and can come from any program.
    """
    # Imported here, so that the other commands of `databases` start quickly.
    from quiesce_core.orientdb import Differences, compare_exports
    from quiesce_core.records.differences import Difference

    printed_count = 0

    def print_difference(difference: Difference) -> None:
        nonlocal printed_count
        if limit == 0 or printed_count < limit:
            printed_count += 1
            fields = asdict(difference)
            del fields["keys"]
            # The JSON key for the kind is `what`, and scripts depend on it.
            output.print_item("difference", {"what": fields.pop("kind"), **fields}, str(difference))

    differences = compare_exports(
        left, right, versions=not ignore_versions, differences=Differences(on_difference=print_difference)
    )
    json_form = {
        "equal_records": differences.equal_records,
        "differences": differences.count,
        "by_what": differences.counts_by_kind,
    }
    text = (
        f"{format_amount(differences.equal_records, 'equal records')}; "
        f"{format_amount(differences.count, 'differences')}"
    )
    if differences.count > printed_count:
        text += f", {printed_count:,} of them shown"
    output.print_result(json_form, f"{text}.")
    if differences:
        raise ExportsDiffer(left=left, right=right, count=differences.count)
