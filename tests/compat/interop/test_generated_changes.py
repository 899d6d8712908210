"""Each generated change stores the same records as in OrientDB, differs in a documented way, or is refused.

The engine's records are copied to an in-memory database before each change, so one difference cannot cause others.
`CHANGES=2000 SEED=7 make test-interop` runs more of them.
"""

import os
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dev.harness.orientdb.engine import EngineFailed, OrientDbEngine
from quiesce.errors import InvalidStatement, StatementNotSupported, UnfitValue, UnknownRecord
from quiesce.records import RID, RawRecord, RecordKind, encode_document
from quiesce.sql.execution import run_command, run_query
from quiesce.sql.parsing.parser import parse_statement
from quiesce.sql.syntax import get_returning
from quiesce.v1.databases_pb2 import Database
from quiesce_core.orientdb.survey import survey_export
from tests.compat.interop.change_differences import find_change_differences
from tests.compat.interop.change_generator import CHANGE_SCHEMA, UPSERT_INDEX, ChangeGenerator
from tests.compat.interop.sql_pair import create_engine_records
from tests.compat.interop.sql_rows import (
    decode_engine_row,
    describe_records,
    format_engine_row,
    format_row,
    run_on_orientdb,
)
from tests.support.cluster.database import SqlDatabase

CHANGE_COUNT = int(os.environ.get("CHANGES") or 200)
FIRST_SEED = int(os.environ.get("SEED") or 1)
# The records are recreated after each round, because the changes delete many values.
CHANGES_PER_ROUND = 25
MAX_REFUSED_SHARE = 0.05
# More would mean that the documented differences hide too much.
MAX_EXCUSED_SHARE = 0.1
_SELECT_RECORDS = "SELECT FROM cluster:[t, u, l, d, k]"


class DatabasePair:
    """A database of the engine, and one in memory with the same schema."""

    def __init__(self, engine: OrientDbEngine, name: str, directory: Path) -> None:
        self.run_on_engine = partial(engine.sql, name)
        for statement in CHANGE_SCHEMA:
            self.run_on_engine(statement)
        engine.export_file(name, directory / "schema.json.gz")
        survey = survey_export(directory / "schema.json.gz")
        self.memory = SqlDatabase()
        self.memory.load_records({}, Database(clusters=survey.clusters, classes=survey.classes))
        self.memory.run(UPSERT_INDEX)

    def read_engine_records(self) -> dict[RID, RawRecord]:
        """Return the records of the engine as Quiesce would store them."""
        records = (
            RawRecord(RID(row["rid"]), row["version"], RecordKind.DOCUMENT, encode_document(decode_engine_row(row)))
            for row in self.run_on_engine(_SELECT_RECORDS)
        )
        return {record.rid: record for record in records}

    def compare_change(self, text: str, before: dict[RID, RawRecord]) -> tuple[str, str, dict[RID, RawRecord]]:
        """Run a change on both sides. Return the verdict, the details, and the records that the engine has now."""
        self.memory.load_records(before)
        try:
            statement: Any = parse_statement(text)
            result = run_command(self.memory, statement)
        except (InvalidStatement, StatementNotSupported, UnfitValue, UnknownRecord) as error:
            assert self.memory.read_all() == before, text
            statement, refusal = None, str(error)
        try:
            engine_rows = self.run_on_engine(text)
        except EngineFailed as error:
            return "failed in OrientDB", str(error), self.read_engine_records()
        after = self.read_engine_records()
        if statement is None:
            return "documented" if "a number would change" in refusal else "refused", refusal, after
        expected = describe_records(after, before)
        stored = describe_records(self.memory.read_all(), before)
        if get_returning(statement) is None:
            expected["count"] = run_on_orientdb(statement, engine_rows)
            stored["count"] = result.count
        else:
            expected["rows"], stored["rows"] = (
                list(map(format_engine_row, engine_rows)),
                list(map(format_row, result.rows)),
            )
        if stored == expected:
            return "equal", "", after
        details = "".join(
            f"\n  {key}: engine {expected.get(key)}, here {stored.get(key)}"
            for key in sorted(expected.keys() | stored.keys())
            if expected.get(key) != stored.get(key)
        )
        self.memory.load_records(before)
        differences = find_change_differences(statement, partial(run_query, self.memory), self.memory.schema)
        return "documented" if differences else "different", f"{sorted(differences)}{details}", after


@pytest.fixture
def pair(engine: OrientDbEngine, tmp_path: Path) -> Iterator[DatabasePair]:
    with engine.database("changes", storage="MEMORY") as name:
        yield DatabasePair(engine, name, tmp_path)


def compare_changes(pair: DatabasePair, seed: int, count: int) -> Iterator[tuple[str, str]]:
    """Yield the verdict on each change of a seed, with the details."""
    random = Random(seed)
    rids: list[RID] = []
    records: dict[RID, RawRecord] = {}
    for number in range(count):
        # The engine does not show all links to deleted records, so they could not be copied.
        if number % CHANGES_PER_ROUND == 0 or not records.keys() >= set(rids):
            for class_name in "LTDK":
                pair.run_on_engine(f"DELETE FROM {class_name} UNSAFE")
            rids = create_engine_records(pair.run_on_engine, random)
            records = pair.read_engine_records()
        text = ChangeGenerator(random, rids).change()
        verdict, details, records = pair.compare_change(text, records)
        yield verdict, f"seed {seed}: {text} {details}"


@pytest.mark.timeout(600 + CHANGE_COUNT)
@pytest.mark.promise("P18")
def test_generated_changes_are_right_or_refused(pair: DatabasePair) -> None:
    outcomes = list(compare_changes(pair, FIRST_SEED, CHANGE_COUNT))
    verdicts = Counter(verdict for verdict, _ in outcomes)
    print(dict(verdicts))
    differences = [details[:1_000] for verdict, details in outcomes if verdict == "different"]
    assert not differences, "\n".join(differences)
    accepted = CHANGE_COUNT - verdicts["failed in OrientDB"]
    # Statements that fail in OrientDB are not compared, so most must succeed for the test to be meaningful.
    assert accepted >= 0.8 * CHANGE_COUNT, verdicts
    assert verdicts["refused"] <= MAX_REFUSED_SHARE * accepted, verdicts
    assert verdicts["documented"] <= MAX_EXCUSED_SHARE * accepted, verdicts


@pytest.mark.promise("P18")
def test_metadata_matches_orientdb(pair: DatabasePair) -> None:
    pair.run_on_engine(UPSERT_INDEX)
    classes = "(SELECT expand(classes) FROM metadata:schema)"
    properties = f"(SELECT expand(properties) FROM {classes} WHERE name IN ['T', 'Address'])"
    indexes = "(SELECT expand(indexes) FROM metadata:indexmanager)"
    for text in (
        f"SELECT FROM {classes} WHERE name = 'U'",
        f"SELECT name, superClass, abstract, clusterIds, defaultClusterId FROM {classes} ORDER BY name",
        f"SELECT name, type, linkedType, linkedClass, collate, defaultValue, notNull FROM {properties} ORDER BY name",
        f"SELECT name, type, clusters, indexDefinition FROM {indexes} WHERE indexDefinition.className = 'K'",
    ):
        rows = [format_row(row) for row in run_query(pair.memory, parse_statement(text))]
        assert rows == [format_engine_row(row) for row in pair.run_on_engine(text)] != [], text


@pytest.mark.promise("P18")
def test_times_follow_the_time_zone_of_the_database(pair: DatabasePair) -> None:
    pair.run_on_engine("ALTER DATABASE TIMEZONE 'Europe/Rome'")
    pair.memory.set_time_zone("Europe/Rome")
    records: dict[RID, RawRecord] = {}
    for text in (
        "INSERT INTO D SET k = 1",
        "INSERT INTO T SET k = 1, day = '1990-05-17', t = '2020-01-02 00:30:00'",
        # 02:30 occurs twice on this day, when daylight saving time ends.
        "INSERT INTO T SET k = 2, day = '2020-10-25 23:59:59', t = '2020-10-25 02:30:00'",
        # 1577919600000 ms is 2020-01-02 00:00 in Rome, but still January 1 in UTC. `t` is just after the skipped hour.
        "INSERT INTO T SET k = 3, day = 1577919600000, t = '2020-03-29 03:30:00'",
        "UPDATE T SET day = t, x = date('2020-07-01 12:00:00') WHERE day = '2020-01-02'",
        "UPDATE T SET x = date('17/05/1990 7', 'dd/MM/yyyy H', 'Asia/Tokyo') WHERE t + 1000 >= '2020-01-02'",
    ):
        verdict, details, records = pair.compare_change(text, records)
        assert verdict == "equal", f"{text} {details}"
    pair.memory.load_records(records)
    for text in (
        "SELECT k FROM T WHERE day = '1990-05-17'",
        "SELECT k FROM T WHERE t BETWEEN '2020-01-02 00:00:00' AND '2020-01-02 00:45:00'",
        "SELECT '2020-01-02 00:30:00'.asDateTime() AS t, sysdate('Z', 'Asia/Kolkata') AS z",
    ):
        rows = [format_row(row) for row in run_query(pair.memory, parse_statement(text))]
        assert rows == [format_engine_row(row) for row in pair.run_on_engine(text)] != [], text
