"""DuckDB, and with `make test-spark` also Spark, give the same counts and sums for a Parquet export as our SQL."""

import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pytest

from dev.harness.cluster import Cluster
from dev.harness.paths import EXAMPLES
from quiesce import Client, records
from quiesce.records import RID, Byte, Document, Float, LinkBag, LinkList, LinkMap, LinkSet, Long, Short
from quiesce.records.schema import Schema
from quiesce_cli.terminal.main import run

IMPORTS = {
    "world": EXAMPLES / "world-3.2.49.json.gz",
    # Characters 10 to 12 are the version: all-types-1.7.json.gz becomes the database `types17`.
    **{f"types{path.name[10:13].replace('.', '')}": path for path in sorted(EXAMPLES.glob("all-types-*"))},
}
# The files `all-types` declare few properties. The class Every has one of each type, with two values.
EVERY_TYPE: dict[str, tuple[Any, Any]] = {
    "BOOLEAN": (True, False),
    "BYTE": (Byte(-128), Byte(5)),
    "SHORT": (Short(-32768), Short(300)),
    "INTEGER": (2**31 - 1, -7),
    "LONG": (Long(2**62 + 1), Long(2)),
    "FLOAT": (Float(1.5), Float(6.4)),
    "DOUBLE": (0.1, -1e15),
    "DECIMAL": (Decimal("1234567890123456789.123456789012345678"), Decimal("-0.10")),
    # Older Spark versions used a different calendar for dates before 1582.
    "DATE": (date(1000, 3, 1), date(2026, 12, 26)),
    "DATETIME": (datetime(1000, 3, 1, 1, 2, 3, 4000, UTC), datetime(9999, 12, 31, 23, 59, 59, 999000, UTC)),
    "STRING": ("é中 😀\0", ""),
    "BINARY": (b"\0\xff", b""),
    "LINK": (RID(4, 0), RID(4, 1)),
    "LINKLIST": (LinkList([RID(4, 0), RID(4, 0)]), LinkList()),
    "LINKSET": (LinkSet({RID(4, 0)}), LinkSet()),
    "LINKBAG": (LinkBag([RID(4, 0), RID(4, 1)]), LinkBag()),
    "LINKMAP": (LinkMap(a=RID(4, 0)), LinkMap()),
    "EMBEDDEDLIST DECIMAL": ([Decimal("1.50"), Decimal(2)], []),
    "EMBEDDEDSET STRING": ({"a", "b"}, set()),
    "EMBEDDEDMAP LONG": ({"a": Long(1), "A": Long(2**40)}, {}),
    "EMBEDDEDLIST": ([1, "x"], []),
    "EMBEDDED": (Document(a=1), Document()),
    "ANY": (1, "x"),
}
_NUMBERS = ("BYTE", "SHORT", "INTEGER", "LONG", "FLOAT", "DOUBLE", "DECIMAL")


@dataclass(frozen=True)
class Engine:
    """A query engine that reads Parquet. `sums` maps a property type to the SQL expression to sum."""

    query: Callable[[list[str], list[str]], tuple[Any, ...]]
    quote: str
    sums: dict[str, str]


@pytest.fixture(scope="module", params=["duckdb", *(["spark"] if os.environ.get("SPARK") else [])])
def reader(request: pytest.FixtureRequest) -> Iterator[Engine]:
    if request.param == "duckdb":
        yield Engine(
            lambda terms, folders: duckdb.execute(
                f"SELECT {', '.join(terms)} FROM read_parquet(?, union_by_name = true)",
                [[f"{folder}/*.parquet" for folder in folders]],
            ).fetchall()[0],
            '"',
            {"DATE": "epoch_ms({})", "DATETIME": "epoch_ms({})", "list": "len({})", "map": "cardinality({})"},
        )
        return
    from pyspark.sql import SparkSession

    # Use a zone other than UTC, because the session time zone must not affect the results.
    builder = SparkSession.builder.master("local[1]").config("spark.sql.session.timeZone", "Asia/Tokyo")
    with builder.config("spark.ui.enabled", "false").getOrCreate() as spark:
        yield Engine(
            lambda terms, folders: tuple(spark.read.parquet(*folders, mergeSchema=True).selectExpr(*terms).first()),
            "`",
            {"DATE": "unix_date({}) * 86400000L", "DATETIME": "unix_millis({})", "list": "size({})", "map": "size({})"},
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A node with the databases, and their exports in its directory."""
    with Cluster(tmp_path_factory.mktemp("parquet"), size=1) as running, running.client() as client:
        create_every_type(client)
        address = ["--cluster", running.addresses]
        for name, path in IMPORTS.items():
            assert run(["import", str(path), "--database", name, *address]) == 0
        for name in (*IMPORTS, "every"):
            assert run(["export", name, str(running.directory / name), "--format", "parquet", *address]) == 0
        yield running


def create_every_type(client: Client) -> None:
    client.create_database("every")
    every = client.database("every")
    every.command("CREATE CLASS Every")
    names = {property_type: f"p_{property_type.replace(' ', '_')}" for property_type in EVERY_TYPE}
    for property_type, name in names.items():
        every.command(f"CREATE PROPERTY Every.{name} {property_type}")
    documents = [dict(zip(names.values(), row, strict=True)) for row in zip(*EVERY_TYPE.values(), strict=True)]
    every.write([records.create(document, class_name="Every") for document in (*documents, {})])


def list_sums(schema: Schema, class_name: str, engine: Engine) -> Iterator[tuple[str, str, float]]:
    """Yield each aggregate in our SQL and in the engine's SQL, with the relative tolerance for the results."""
    yield "count(*)", "count(*)", 0
    yield "sum(@version)", "sum(_version)", 0
    types = {
        declared.name: (declared.type, declared.linked_type) for declared in schema.get_properties(class_name).values()
    }
    if schema.is_subclass(class_name, "E"):
        types |= dict.fromkeys(("out", "in"), ("LINK", ""))
    for name, (property_type, linked_type) in types.items():
        ours = f"`{name}`"
        column = f"{engine.quote}{name}{engine.quote}"
        yield f"count({ours})", f"count({column})", 0
        if property_type in _NUMBERS:
            # We add FLOATs in 32 bits, as OrientDB does. The engines add them in 64 bits, and in any order.
            yield f"sum({ours})", f"sum({column})", {"FLOAT": 1e-5, "DOUBLE": 1e-12}.get(property_type, 0)
        elif property_type in engine.sums:
            yield f"sum({ours}.asLong())", f"sum({engine.sums[property_type].format(column)})", 0
        elif linked_type or (property_type.startswith("LINK") and property_type != "LINK"):
            size = engine.sums["map" if property_type.endswith("MAP") else "list"]
            yield f"sum({ours}.size())", f"sum({size.format(column)})", 0


@pytest.mark.timeout(600)
@pytest.mark.parametrize("database", [*IMPORTS, "every"])
def test_parquet_readers_match_sql_counts_and_sums(cluster: Cluster, reader: Engine, database: str) -> None:
    export: Path = cluster.directory / database
    manifest = json.loads((export / "_manifest.json").read_text())
    datasets = manifest["datasets"]
    assert [dataset for dataset in datasets if dataset["unfit_values"]] == []
    with cluster.client(timeout_s=120) as client:
        schema = Schema(client.raw.get_definition(database))
        assert set(manifest["omitted_classes"]) <= {"OUser", "ORole", "OSecurityPolicy"}
        omitted_ids = {number for name in manifest["omitted_classes"] for number in schema.list_cluster_ids(name)}
        assert sum(dataset["records"] for dataset in datasets) == schema.count_records(
            schema.clusters.keys() - omitted_ids
        )
        for class_name in (dataset["class_name"] for dataset in datasets if dataset["records"]):
            if class_name is None:
                continue
            # In our SQL, a query on a class includes its subclasses.
            folders = [
                str(export / dataset["directory"])
                for dataset in datasets
                if class_name in (dataset["class_name"], *dataset["super_classes"])
            ]
            sums = list(list_sums(schema, class_name, reader))
            projections = ", ".join(f"{ours} AS c{number}" for number, (ours, _, _) in enumerate(sums))
            [row] = client.database(database).query(f"SELECT {projections} FROM `{class_name}`")
            results = reader.query([theirs for _, theirs, _ in sums], folders)
            for number, ((ours, _, tolerance), result) in enumerate(zip(sums, results, strict=True)):
                expected = pytest.approx(row[f"c{number}"], rel=tolerance) if tolerance else row[f"c{number}"]
                # The sum of no values is 0 in our SQL, but null in standard SQL.
                assert (result or 0) == expected, f"{ours} of {class_name}"
