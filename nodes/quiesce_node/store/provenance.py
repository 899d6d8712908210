"""The file in which a store records what it shares with other stores, and which stores contradict it.

The file is inside the store's RocksDB directory. A state transfer therefore sends it like any other file, and installs
it atomically with the data that it describes. It is not part of the replicated state.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import structlog
from google.protobuf import json_format

from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce_core.base.waiting import Notifier
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json
from quiesce_core.snapshot.witnesses import UNKNOWN_ORIGIN
from quiesce_node.store.store import Store, StoreFileSystem

PROVENANCE_FILE = "PROVENANCE"
_log = structlog.get_logger("repair")


class ProvenanceFile:
    """The provenance of a node's store. Any thread may use it. Methods do blocking I/O, and raise DiskFailed."""

    def __init__(self, store: Store, node_id: int, files: StoreFileSystem) -> None:
        self._store = store
        self._node_id = node_id
        self._files = files
        self._lock = threading.Lock()
        # Never modified in place.
        self.current = self._load()
        # Notified when `update` has changed it.
        self.changed = Notifier()

    def update(self, change: Callable[[Provenance], None]) -> None:
        """Let `change` modify a copy of the provenance. The result takes effect once it is durable."""
        with self._lock:
            provenance = Provenance()
            provenance.CopyFrom(self.current)
            change(provenance)
            if provenance != self.current:
                write_provenance(self._store.engine.directory, provenance, self._files)
                self.current = provenance
                self.changed.notify()

    def record_copy(self, checkpoint: Path, index: int) -> None:
        """Record, in this store and in its checkpoint, that both descend from this store's state at `index`."""

        def add_origin(provenance: Provenance) -> None:
            # Agreements from before this index say nothing about the state that is copied now.
            provenance.origins[provenance.store_id].CopyFrom(Provenance.Origin(index=index))

        self.update(add_origin)
        write_provenance(checkpoint, Provenance(origins=self.current.origins), self._files)

    @contextmanager
    def replace_store(self) -> Iterator[None]:
        """Hold back updates while the block replaces the store, and then load the provenance of the new store."""
        with self._lock:
            yield
            self.current = self._load()

    def _load(self) -> Provenance:
        directory = self._store.engine.directory
        applied_index, _ = self._store.state.applied
        if not applied_index:
            # A new store shares nothing with others.
            provenance = Provenance()
            write_provenance(directory, provenance, self._files)
        else:
            try:
                provenance = read_provenance(directory, self._files)
            except (OSError, MalformedObject) as error:
                _log.warning("could not read the store's provenance", directory=str(directory), error=str(error))
                provenance = Provenance(origins={UNKNOWN_ORIGIN: Provenance.Origin(index=applied_index)})
        # A store that replaces another one always gets a new directory name.
        provenance.store_id = f"{self._node_id}/{directory.name}"
        return provenance


def read_provenance(directory: Path, files: StoreFileSystem) -> Provenance:
    """Return the provenance of the store in a RocksDB directory. Raises OSError or MalformedObject."""
    try:
        document = unseal_json(files.read_text(directory / PROVENANCE_FILE).encode())
        return json_format.ParseDict(document, Provenance())
    except (UnicodeError, json_format.ParseError) as error:
        raise MalformedObject(str(error)) from error


def write_provenance(directory: Path, provenance: Provenance, files: StoreFileSystem) -> None:
    """Durably write the provenance of the store in a RocksDB directory. Raises DiskFailed."""
    document = json_format.MessageToDict(provenance, preserving_proto_field_name=True)
    files.write_durably(directory / PROVENANCE_FILE, seal_json(document))
