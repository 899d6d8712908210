"""A node's local storage: records, schemas and indexes on top of RocksDB.

The state machine writes through `Store`, queries read from a `StoreView`, backups use a `CheckpointReader`, and
restores use a `StoreLoader`. The store does not depend on Raft or gRPC, and only `quiesce_node` imports it. The on-disk
format is described in docs/formats/record.md and docs/formats/index-key.md.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quiesce_node.store.checkpoint_reader import CheckpointReader, SnapshotReader
    from quiesce_node.store.loader import StoreLoader
    from quiesce_node.store.metadata import StoreState
    from quiesce_node.store.store import Store
    from quiesce_node.store.view import StoreView

__all__ = ["CheckpointReader", "SnapshotReader", "Store", "StoreLoader", "StoreState", "StoreView"]

_MODULE_BY_NAME = {
    "CheckpointReader": "checkpoint_reader",
    "SnapshotReader": "checkpoint_reader",
    "Store": "store",
    "StoreLoader": "loader",
    "StoreState": "metadata",
    "StoreView": "view",
}


def _import_attribute(name: str) -> Any:
    """Import a class on first use, because worker processes need only the checkpoint reader."""
    if name in _MODULE_BY_NAME:
        return getattr(importlib.import_module(f"quiesce_node.store.{_MODULE_BY_NAME[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# A type checker that sees `__getattr__` accepts the import of any name, even a misspelled one.
if not TYPE_CHECKING:
    __getattr__ = _import_attribute
