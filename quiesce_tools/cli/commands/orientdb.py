"""quiesce orientdb: inspects and compares export files without a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from quiesce.errors import ExportsDiffer
from quiesce.text import format_amount, format_size
from quiesce_core.orientdb import Difference, Differences, compare_exports
from quiesce_core.orientdb.inspection import Inspection, inspect_export
from quiesce_tools.cli.output import Output, pass_output


@click.group(name="orientdb")
def orientdb_group() -> None:
    """Inspect and compare files in OrientDB's export format. No cluster is needed.

    $ quiesce orientdb inspect shop.json.gz
    """


@orientdb_group.command("inspect")
@click.argument("file", type=click.Path(path_type=Path))
@pass_output
def inspect_export_file(output: Output, file: Path) -> None:
    """Show the contents of an export file.

    $ quiesce orientdb inspect shop.json.gz

    The command reads and checks the whole file. An error names the problem and its position.
    """
    size = file.stat().st_size if file.is_file() else 0
    with output.show_progress("Inspect", total=size, unit="bytes") as bar:
        inspection = inspect_export(file, progress=lambda fraction: bar.update(int(fraction * size), size))
    output.print_result(_inspection_to_json(file, inspection), "\n".join(_format_inspection(file, inspection)))


@orientdb_group.command("diff")
@click.argument("left", type=click.Path(path_type=Path))
@click.argument("right", type=click.Path(path_type=Path))
@click.option("--ignore-versions", is_flag=True, help="Ignore versions of records, which OrientDB's import changes.")
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    metavar="COUNT",
    default=100,
    show_default=True,
    help="Maximum number of differences to show. 0: all.",
)
@pass_output
def diff_export_files(output: Output, left: Path, right: Path, ignore_versions: bool, limit: int) -> None:
    """Compare two export files.

    $ quiesce orientdb diff before.json.gz after.json.gz

    The command compares all records and definitions. The order of fields and of sets is ignored. Types, digits of
    numbers and everything else must be equal. The files may have any size, and may come from any program. Internal
    records of OrientDB are ignored.
    """
    printed_count = 0

    def print_difference(difference: Difference) -> None:
        nonlocal printed_count
        if limit == 0 or printed_count < limit:
            printed_count += 1
            fields = asdict(difference)
            # Scripts read the kind as `what`.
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


MAX_LISTED = 10


def _inspection_to_json(file: Path, inspection: Inspection) -> dict[str, Any]:
    info, schema = inspection.survey.info, inspection.survey.schema
    return {
        "file": str(file.absolute()),
        "unpacked_bytes": inspection.unpacked_bytes,
        "engine_version": info.engine_version,
        "exporter_version": info.exporter_version,
        "sections": [{"name": name, "byte": byte} for name, byte in inspection.sections],
        "records": inspection.records,
        "engine_records": inspection.survey.engine_records,
        "blobs": inspection.blobs,
        "clusters": [
            {"id": cluster.id, "name": cluster.name, "records": inspection.by_cluster[cluster.id]}
            for cluster in inspection.survey.clusters
        ],
        "classes": [
            {"name": definition.name, "records": inspection.by_class[definition.name]} for definition in schema.classes
        ],
        "classless": inspection.by_class[""],
        "types": dict(inspection.types.most_common()),
        "indexes": [
            {
                "name": index.definition.name,
                "type": index.definition.type,
                "class": index.definition.class_name,
                "maintained": index.definition.maintained,
            }
            for index in inspection.survey.indexes
        ],
        "links": inspection.links,
        "dangling": inspection.dangling,
        "dangling_listed": [str(link) for link in inspection.dangling_listed],
        "irregularities": inspection.irregularities,
        "notes": inspection.survey.notes,
    }


def _format_inspection(file: Path, inspection: Inspection) -> Iterator[str]:
    survey = inspection.survey
    engine = f"OrientDB {survey.info.engine_version}" if survey.info.engine_version else "an unknown program"
    yield f"{file}: {format_size(inspection.unpacked_bytes)} unpacked"
    yield f"Written by {engine}, exporter version {survey.info.exporter_version or 'unknown'}"
    yield f"Sections: {', '.join(name for name, _ in inspection.sections)}"
    engine_note = f", {survey.engine_records:,} of them internal records of OrientDB" if survey.engine_records else ""
    yield f"Records: {inspection.records:,}{engine_note}"
    yield from _format_counts(
        f"Clusters: {len(survey.clusters)}",
        {f"{cluster.name} ({cluster.id})": inspection.by_cluster[cluster.id] for cluster in survey.clusters},
    )
    counts = {definition.name: inspection.by_class[definition.name] for definition in survey.schema.classes}
    counts |= {"(no class)": inspection.by_class[""], "(blobs)": inspection.blobs}
    yield from _format_counts(f"Classes: {len(survey.schema.classes)}", counts)
    yield from _format_counts("Types", dict(inspection.types.most_common()))
    kinds: dict[str, int] = {}
    for index in survey.indexes:
        kind = index.definition.type + ("" if index.definition.maintained else ", definition only")
        kinds[kind] = kinds.get(kind, 0) + 1
    yield from _format_counts(f"Indexes: {len(survey.indexes)}", kinds)
    yield f"Links: {inspection.links:,} resolved, {inspection.dangling:,} dangling"
    yield from _format_first_items(inspection.dangling_listed, inspection.dangling)
    yield from _format_counts(f"Irregularities: {len(inspection.irregularities) or 'none'}", inspection.irregularities)
    yield from (f"Note: {note}" for note in survey.notes)


def _format_counts(title: str, counts: Mapping[str, int]) -> Iterator[str]:
    """Yield a title, and below it a line for each count above 0."""
    yield title
    nonzero_counts = {name: count for name, count in counts.items() if count}
    width = max((len(f"{count:,}") for count in nonzero_counts.values()), default=0)
    yield from (f"  {count:>{width},}  {name}" for name, count in nonzero_counts.items())


def _format_first_items(items: Iterable[object], total_count: int) -> Iterator[str]:
    for number, entry in enumerate(items):
        if number == MAX_LISTED:
            yield f"  … and {total_count - MAX_LISTED:,} more; --output json lists the first 1,000"
            return
        yield f"  {entry}"
