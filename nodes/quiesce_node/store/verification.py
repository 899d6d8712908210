"""Verifies the files of a checkpoint against RocksDB's own checksums, without reading any records.

A state transfer verifies each file at both ends, so that damage on one disk does not spread to another. Tables are
verified by native code, which does not hold the interpreter lock.
"""

import errno
from pathlib import Path

from quiesce.errors import DamagedStore, build_disk_error
from quiesce_core._native import find_table_damage
from quiesce_node.store.rocksdb_files import validate_log


def verify_store_file(path: Path, name: str | None = None) -> None:
    """Verify every block of a table, or every record of a MANIFEST or write-ahead log. Blocking.

    `name` is the file's name in the store, if `path` has a temporary name. Other kinds of files have no checksums.

    Raises:
        DamagedStore: the file is damaged, or has a bad sector.
        DiskFailed: the file could not be read for another reason.
    """
    name = name or path.name
    damage = None
    try:
        if name.endswith(".sst"):
            damage = find_table_damage(path)
        elif name.endswith(".log") or name.startswith("MANIFEST-"):
            damage = validate_log(path.read_bytes()).damage
    except OSError as error:
        if error.errno != errno.EIO:
            raise build_disk_error("read", path, error) from error
        damage = "it cannot be read: Input/output error"
    if damage is not None:
        raise DamagedStore(path=path, detail=damage)
