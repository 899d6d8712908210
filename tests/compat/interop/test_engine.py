"""The harness in dev/harness/orientdb/engine.py reports OrientDB's results accurately and cannot hang."""

from pathlib import Path

import pytest

from dev.harness.orientdb import jars
from dev.harness.orientdb.engine import EngineFailed, EngineHung, OrientDbEngine


def test_rows_keep_their_types(engine: OrientDbEngine) -> None:
    with engine.database("typed", storage="MEMORY") as name:
        for text in (
            "CREATE CLASS City EXTENDS V",
            "CREATE PROPERTY City.area DECIMAL",
            "CREATE PROPERTY City.size SHORT",
            "CREATE VERTEX City SET name = 'Rom', area = '3.10', size = 7, tags = ['a', 2], at = {'lat': 0.5}",
        ):
            engine.sql(name, text)
        [row] = engine.sql(name, "SELECT FROM City")
        assert row["class"] == "City"
        assert row["version"] == 1
        assert row["rid"].startswith("#")
        assert row["fields"] == {
            "name": {"type": "STRING", "value": "Rom"},
            "area": {"type": "DECIMAL", "value": "3.10"},
            "size": {"type": "SHORT", "value": 7},
            "tags": {"type": "LIST", "value": [{"type": "STRING", "value": "a"}, {"type": "INTEGER", "value": 2}]},
            # The engine parses a literal with a decimal point as a FLOAT.
            "at": {"type": "MAP", "value": {"lat": {"type": "FLOAT", "value": "0.5"}}},
        }
        [count] = engine.sql(name, "SELECT count(*) AS n FROM City")
        assert count == {"fields": {"n": {"type": "LONG", "value": 1}}}


def test_engine_reports_errors_and_enforces_limits(engine: OrientDbEngine) -> None:
    with engine.database("bounds", storage="MEMORY") as name:
        with pytest.raises(EngineFailed, match="OCommandSQLParsingException"):
            engine.sql(name, "SELEKT")
        # A new database has three users, one more than this row limit.
        with pytest.raises(EngineFailed, match="more than 2 rows"):
            engine.sql(name, "SELECT FROM OUser", rows=2)
        assert len(engine.sql(name, "SELECT FROM OUser")) == 3


def test_hung_engine_is_killed(engine: OrientDbEngine, tmp_path: Path) -> None:
    del engine  # The fixture only skips the test if OrientDB is unavailable.
    with OrientDbEngine(tmp_path) as other:
        other.create("x", storage="MEMORY")
        other.pause()
        with pytest.raises(EngineHung, match="within 1 s"):
            other.sql("x", "SELECT FROM OUser", timeout_s=1)
        with pytest.raises(EngineHung, match="has ended"):
            other.sql("x", "SELECT FROM OUser")


def test_missing_prerequisite_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(jars.EngineUnavailable, match="java and javac and mvn not found"):
        jars.fetch_jars()
