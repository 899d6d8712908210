"""An open store stays readable after its directory is deleted, which a rescue export relies on."""

import shutil
from pathlib import Path

from quiesce_node.store.engine import RECORDS, Engine


def test_tables_that_no_client_has_read_survive_a_deletion(tmp_path: Path) -> None:
    keys = [b"key-%02d" % number for number in range(30)]
    engine = Engine(tmp_path / "store", compactions_paused=True)
    for key in keys:
        batch = engine.create_batch()
        engine.add_changes(batch, {RECORDS: {key: b"value"}})
        engine.write(batch)
        engine.flush()
    engine.close()

    engine = Engine(tmp_path / "store")
    engine.open_record_tables(lambda: False)
    shutil.rmtree(tmp_path / "store")
    assert [key for key, _ in engine.scan(RECORDS, b"key", b"kez")] == keys
    engine.close()
