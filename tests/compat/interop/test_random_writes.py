"""P10: random data written to Quiesce imports intact into the real OrientDB."""

import os
from pathlib import Path

import pytest

from dev.harness.orientdb.engine import OrientDbEngine
from dev.harness.paths import EXAMPLES
from quiesce.records import LinkList, create, delete
from quiesce_core.orientdb import compare_exports
from tests.compat.interop.random_writer import RandomWriter
from tests.compat.interop.round_trip import OPTIONS, RoundTripRunner

# `make test-interop SEED=1000 SEEDS=500` tries seeds 1000 to 1499. Seed 1020 writes a dangling link twice in a list.
FIRST_SEED = int(os.environ.get("SEED") or 1020)
SEEDS = int(os.environ.get("SEEDS") or 3)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.promise("P10")
def test_random_writes_round_trip_through_orientdb(passages: RoundTripRunner, seed: int) -> None:
    passages.bring_in(EXAMPLES / "orient-3.2-template.json", "scribbled")
    try:
        with passages.client() as client:
            scribbler = RandomWriter(client, "scribbled", seed)
            scribbler.prepare()
            scribbler.write(150)
        passage = passages.database("scribbled")
    finally:
        passages.drop("scribbled")
    assert passage.refused == ""
    assert [str(one) for one in passage.unexplained] == []
    assert passage.changed_on_the_way_back == []
    # A loose lower bound: 150 transactions of 1 to 8 operations, 70% of them creates, create about 470 records.
    assert passage.records > 200
    assert passage.limits["versions"]


@pytest.mark.promise("P10")
def test_the_export_of_orientdb_removes_dangling_links_at_the_start_of_a_list(
    passages: RoundTripRunner, engine: OrientDbEngine, tmp_path: Path
) -> None:
    passages.bring_in(EXAMPLES / "orient-3.2-template.json", "lists")
    try:
        with passages.client() as client:
            database = client.database("lists")
            database.command("CREATE CLASS Item")
            dangling, link = (record.rid for record in database.write([create({}, class_name="Item")] * 2))
            lists = {"twice": LinkList([link, link]), "mixed": LinkList([dangling, link, dangling])}
            database.write([create(lists, class_name="Item"), delete(dangling)])
        ours = passages.take_out("lists")
        theirs = tmp_path / "theirs.json.gz"
    finally:
        passages.drop("lists")
    with engine.database("lists", storage="MEMORY"):
        engine.import_file("lists", ours, OPTIONS)
        [row] = engine.sql("lists", "SELECT mixed.size() AS size FROM Item WHERE mixed IS DEFINED")
        # The import kept all three links, so it is the export that drops one.
        assert row["fields"]["size"]["value"] == 3
        engine.export_file("lists", theirs)
    [difference] = compare_exports(ours, theirs, versions=False).listed
    assert (difference.path, difference.right) == ("mixed", f'["{link}","{dangling}"] (z)')
