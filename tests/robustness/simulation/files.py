"""The file system under the store, on a simulated disk."""

from pathlib import Path

from quiesce.errors import DamagedStore
from quiesce_core.snapshot.containers import seal_json
from quiesce_node.store.engine import Engine
from quiesce_node.store.provenance import PROVENANCE_FILE
from quiesce_node.store.store import StoreFileSystem
from tests.robustness.simulation.disk import Directory, File, SimulatedDisk
from tests.robustness.simulation.engine import SimulatedCheckpoint, SimulatedEngine, StoreImage


class SimulatedFileSystem(StoreFileSystem):
    """Implements `StoreFileSystem`. The directory of a store is one object: it is either complete or damaged."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk

    def open_engine(self, directory: Path, *, strict_wal: bool = False) -> Engine:
        return SimulatedEngine(self._disk, directory)

    def begin_checkpoint(self, source: Path, directory: Path) -> SimulatedCheckpoint:
        return SimulatedCheckpoint(self._disk, source, directory)

    def make_directory(self, directory: Path) -> None:
        self._disk.make_directory(directory)

    def exists(self, path: Path) -> bool:
        if path.name == "CURRENT" and isinstance(image := self._disk.names.get(path.parent), StoreImage):
            return not image.damaged
        return path in self._disk.names

    def list_directories(self, directory: Path) -> list[Path]:
        found = (path for path, thing in self._disk.names.items() if isinstance(thing, Directory))
        return sorted(path for path in found if path.parent == directory)

    def read_text(self, path: Path) -> str:
        if path.name == PROVENANCE_FILE:
            return seal_json({}).decode()
        return self._disk.file(path).data.decode()

    def write_durably(self, path: Path, content: bytes) -> None:
        if path.name == PROVENANCE_FILE:
            # The image of a store has no separate files. Simulated replicas never differ, so none needs a provenance.
            return
        disk = self._disk
        part = path.with_name(path.name + ".part")
        disk.operation("writing", part)
        disk.change(File(content, synced=True), target=part)
        disk.operation("writing", path)
        disk.change(disk.names[part], source=part, target=path)
        disk.sync_directory(path.parent)

    def move(self, source: Path, target: Path) -> None:
        disk = self._disk
        if source not in disk.names:
            raise DamagedStore(path=source, detail="there is nothing to move")
        assert target not in disk.names, f"{target} exists"
        disk.operation("moving", source)
        disk.change(disk.names[source], source=source, target=target)
        disk.operation("moving", source)

    def sync_directory(self, directory: Path) -> None:
        self._disk.sync_directory(directory)

    def sync_tree(self, directory: Path) -> None:
        disk = self._disk
        disk.operation("fsync", directory)
        disk.sync_cost()
        image = disk.names[directory]
        assert isinstance(image, StoreImage)
        image.synced = True
        disk.version += 1

    def remove_tree(self, directory: Path) -> None:
        self._disk.remove_tree(directory)
