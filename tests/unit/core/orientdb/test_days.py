"""An import keeps each DATE on its calendar day, or refuses the file."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from quiesce.errors import DuplicateKeyInExport, TimeZoneRequired
from quiesce.records.schema import Schema
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce_cli.terminal.main import run
from quiesce_cli.web.server import WebServer
from quiesce_core.orientdb import ImportOptions, ImportReport, export_database, import_database
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import CLUSTERS, build_record_json, write_export
from tests.support.tools.asgi import LOGGED_IN, send_request

ROME = "Europe/Rome"
PROPERTIES = [
    {"name": "day", "type": "DATE"},
    {"name": "età", "type": "DATE"},
    {"name": "days", "type": "EMBEDDEDLIST", "linked-type": "DATE"},
    {"name": "named", "type": "EMBEDDEDMAP", "linked-type": "DATE"},
    {"name": "at", "type": "DATETIME"},
]
CLASSES = [
    {"name": "Base", "properties": PROPERTIES},
    {"name": "A", "cluster-ids": [14], "super-classes": ["Base"]},
    {"name": "B", "cluster-ids": [15], "properties": [{"name": "day", "type": "DATETIME"}]},
]
SECTIONS = (CLUSTERS, f'"schema":{json.dumps({"classes": CLASSES})}')


def to_ms(text: str, zone: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone)).timestamp()) * 1000


def build_dates(time_ms: int) -> list[dict[str, Any]]:
    """Return documents with a DATE in each place where one can be."""
    embedded = {"@type": "d", "@class": "A", "day": time_ms, "@fieldTypes": "day=t"}
    return [
        {"day": time_ms, "@fieldTypes": "day=t"},
        {"età": time_ms},
        {"days": [None, time_ms]},
        {"named": {"}": time_ms}},
        {"@class": "B", "day": 1234, "inside": [embedded]},
    ]


class Site:
    def __init__(self, directory: Path) -> None:
        self.cluster = InProcessCluster()
        self.path = directory / "x.json"

    def write(self, documents: list[dict[str, Any]]) -> None:
        records = (
            build_record_json(15 if fields.get("@class") == "B" else 14, position, **fields)
            for position, fields in enumerate(documents)
        )
        write_export(self.path, *records, sections=SECTIONS)

    async def load(self, documents: list[dict[str, Any]] | None, name: str = "x", **options: Any) -> ImportReport:
        """Import documents, or else the last file."""
        if documents is not None:
            self.write(documents)
        return await import_database(self.cluster.async_client, self.path, name, ImportOptions(**options))

    def read(self, name: str = "x") -> list[dict[str, Any]]:
        return [json.loads(record.body) for _, record in sorted(self.cluster.databases[name].records.items())]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.mark.parametrize("fields", build_dates(to_ms("2020-07-02", ROME)))
async def test_date_from_another_zone_is_refused(site: Site, fields: dict[str, Any]) -> None:
    with pytest.raises(TimeZoneRequired, match=r"UTC\+02:00 fits 1\."):
        await site.load([fields])
    assert not site.cluster.databases


@pytest.mark.parametrize("options", [{"dry_run": True}, {"on_error": "skip"}, {"merge": True}, {"replace_empty": True}])
async def test_every_kind_of_import_names_the_offsets(site: Site, options: dict[str, Any]) -> None:
    if options.keys() & {"merge", "replace_empty"}:
        await site.load([])
    days = [{"day": to_ms(text, "America/St_Johns")} for text in ("2020-01-02", "1969-01-03", "2020-07-02")]
    with pytest.raises(TimeZoneRequired, match=r"3 in total, such as #14:0 day.* UTC-03:30 fits 2, UTC-02:30 fits 1\."):
        await site.load(days, **options)
    assert not any(database.records for database in site.cluster.databases.values())


async def test_only_imported_dates_matter(site: Site) -> None:
    await site.load([{"at": 1234, "day": None}, *build_dates(to_ms("1900-07-02", "UTC"))])
    await site.load([{"day": 1234}], "y", exclude_classes=frozenset({"Base"}))


@pytest.mark.parametrize("zone", [ROME, "UTC", "America/Sao_Paulo"])
async def test_given_zone_reports_misfits_and_own_export_needs_none(site: Site, zone: str) -> None:
    # In Sao Paulo, this day began at 01:00.
    report = await site.load(
        [{"day": to_ms(text, zone)} for text in ("2018-11-04", "2020-07-02 12:00")], time_zone=zone
    )
    assert report.dates_not_at_midnight == 1
    assert f"found 1 DATE value with a time other than midnight in {zone}, such as #14:1 day" in "".join(report.notes)

    await export_database(site.cluster.async_client.raw, "x", site.path, gzip=False, overwrite=True)
    await site.load(None, "copy")
    assert site.read("copy") == site.read()
    assert Schema(site.cluster.databases["copy"].definition).time_zone_name == zone

    await site.load([], "tokyo", time_zone="Asia/Tokyo")
    await export_database(site.cluster.async_client.raw, "x", site.path, gzip=False, overwrite=True)
    await site.load(None, "tokyo", merge=True)
    expected = [to_ms(text, "Asia/Tokyo") for text in ("2018-11-04", "2020-07-02 12:00")]
    assert [document["day"] for document in site.read("tokyo")] == expected


@pytest.mark.parametrize(
    ("source", "option", "target"),
    [(ROME, ROME, "UTC"), ("UTC", None, "America/Denver"), (ROME, None, ROME), ("Asia/Tokyo", "Asia/Tokyo", ROME)],
)
async def test_merge_keeps_the_day(site: Site, source: str, option: str | None, target: str) -> None:
    await site.load([{"at": 1234}, *build_dates(to_ms("2020-07-02", target))], "expected", time_zone=target)
    await site.load([], time_zone=target)
    await site.load([{"at": 1234}, *build_dates(to_ms("2020-07-02", source))], merge=True, time_zone=option)
    assert site.read() == site.read("expected")


async def test_merged_date_collides_with_the_same_day(site: Site) -> None:
    await site.load([{"day": to_ms("2020-07-02", "UTC")}])
    await site.cluster.async_client.database("x").create_index("A", ["day"], unique=True)
    with pytest.raises(DuplicateKeyInExport):
        await site.load([{"day": to_ms("2020-07-02", ROME)}], merge=True, time_zone=ROME)


async def test_merged_date_may_equal_its_minimum(site: Site) -> None:
    await site.load([], time_zone=ROME)
    minimum = {"class_name": "Base", "property": {"name": "born", "type": "DATE", "min": "2020-07-02"}}
    await site.cluster.async_client.raw.alter_schema("x", [SchemaChange(create_property=minimum)])
    write_export(site.path, build_record_json(14, 0, born=to_ms("2020-07-02", ROME)), sections=())
    await site.load(None, merge=True, time_zone=ROME)
    assert len(site.read()) == 1


def test_command_names_the_option(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    site.write([{"day": to_ms("2020-07-02", ROME), "@fieldTypes": "day=t"}])
    command = ["import", str(site.path), "--database", "x", "--cluster", site.cluster.addresses]
    assert run(command) != 0
    assert "`--time-zone Europe/Rome`" in capsys.readouterr().err
    assert run([*command, "--time-zone", ROME]) == 0
    with site.cluster.client() as client:
        assert len(list(client.database("x").query("SELECT FROM A WHERE day = '2020-07-02'"))) == 1


async def test_http_import_takes_the_zone_as_a_parameter(site: Site) -> None:
    await site.load([])
    site.write([{"day": to_ms(text, ROME)} for text in ("2020-07-02", "2020-07-02 12:00")])
    server = WebServer(site.cluster.async_client, "", "localhost:2480")
    refusal = await send_request(server, "POST", "/import/x", LOGGED_IN, site.path.read_bytes())
    assert (refusal.status, "timeZone" in refusal.error) == (400, True)
    answer = await send_request(server, "POST", f"/import/x?timeZone={ROME}", LOGGED_IN, site.path.read_bytes())
    assert "Found 1 DATE value with a time other than midnight" in answer.json["responseText"]
    assert Schema(site.cluster.databases["x"].definition).time_zone_name == ROME
