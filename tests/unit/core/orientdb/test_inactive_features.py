"""An import reports the OrientDB features that have no effect in Quiesce, and keeps the database time zone."""

import json
from pathlib import Path

import pytest

from quiesce.records.schema import Schema
from quiesce_core.orientdb import ImportOptions, import_database
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import build_record_json, write_export

DEFAULTS = {"at": "sysdate()", "id": "uuid()", "lang": "en-US", "number": "sequence('ids').next()"}
CLASSES = [
    {"name": "OFunction", "cluster-ids": [14]},
    {"name": "OSequence", "cluster-ids": [15]},
    {"name": "OSchedule", "cluster-ids": [16]},
    {"name": "OUser", "cluster-ids": [17]},
    {"name": "ORestricted"},
    {"name": "OTriggered"},
    {"name": "Note", "super-classes": ["ORestricted"], "short-name": "nn"},
    {"name": "Alarm", "super-classes": ["OTriggered"], "customFields": {"onAfterCreate": "ring"}},
    {
        "name": "Item",
        "properties": [
            {"name": "day", "type": "DATE"},
            *({"name": name, "type": "STRING", "default-value": text} for name, text in DEFAULTS.items()),
        ],
    },
]


@pytest.fixture
def export(tmp_path: Path) -> Path:
    sections = (
        f'"schema":{json.dumps({"classes": CLASSES})}',
        '"indexes":[{"name":"Note.text","type":"FULLTEXT","algorithm":"LUCENE"}]',
    )
    records = [build_record_json(14, 0, **{"@class": "OFunction"}), build_record_json(15, 0, **{"@class": "OSequence"})]
    return write_export(tmp_path / "x.json", *records, sections=sections)


@pytest.mark.parametrize("dry_run", [False, True])
async def test_report_names_inactive_features(export: Path, dry_run: bool) -> None:
    report = await import_database(InProcessCluster().async_client, export, "x", ImportOptions(dry_run=dry_run))
    notes = "\n".join(report.notes)
    for text in (
        "ORestricted has no effect on Note:", "stored functions", "(OTriggered) of Alarm", "sequences", "nn (Note)",
        "Lucene indexes cannot be searched: Note.text", "new OUser passwords", "Item.number", "--time-zone",
    ):  # fmt: skip
        assert text in notes
    for text in ("Item.at", "Item.id", "Item.lang", "OSchedule"):
        assert text not in notes


async def test_database_keeps_the_time_zone_of_its_import(export: Path) -> None:
    cluster = InProcessCluster()
    report = await import_database(cluster.async_client, export, "x", ImportOptions(time_zone="Europe/Rome"))
    assert Schema(cluster.databases["x"].definition).time_zone_name == "Europe/Rome"
    assert "--time-zone" not in "".join(report.notes)
