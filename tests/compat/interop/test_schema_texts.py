"""Quiesce exports schema strings in a form that OrientDB can import, even where it misreads its own export."""

from pathlib import Path

from dev.harness.orientdb.engine import OrientDbEngine
from quiesce.client import AsyncClient
from quiesce_core.orientdb import ExportOptions, export_database, import_database
from tests.compat.interop.export_files import CASES
from tests.compat.interop.round_trip import RoundTripRunner


async def test_inserts_get_their_default_values(
    passages: RoundTripRunner, engine: OrientDbEngine, tmp_path: Path
) -> None:
    out = tmp_path / "texts.json.gz"
    async with AsyncClient(passages.addresses, timeout=30) as client:
        await import_database(client, CASES / "default-with-quotes.json", "texts")
        try:
            await export_database(client.raw, "texts", out, options=ExportOptions(security=True))
        finally:
            await client.drop_database("texts")
    with engine.database("texts", storage="MEMORY") as name:
        engine.import_file(name, out, "-preserveRids=true")
        engine.sql(name, "CREATE SEQUENCE s TYPE ORDERED")
        [row] = engine.sql(name, "INSERT INTO T SET re = '\"a1\"'")
        fields = {key: value["value"] for key, value in row["fields"].items()}
        # The default is `sequence("s").next()`, and this is the sequence's first value.
        assert fields["v"] == "1"
        assert (fields["w"], fields["both"], fields["re"]) == ("it''s", "a@b", '"a1"')
        assert isinstance(fields["d"], int)
