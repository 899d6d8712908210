"""Object stores that hang, or that record their requests."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce_core.repository.storage.storage import DirectoryStore, ObjectStore
from tests.support.virtual_time import ThreadGate

# The others do not touch the storage, or are called only when a process ends.
OPERATIONS = sorted(
    {name for name in vars(ObjectStore) if not name.startswith("_")} - {"location", "to_stored_name", "abort_writes"}
)


class HangingMount:
    """Makes operations on a directory wait until `repair`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._repaired = ThreadGate()
        self.waiting_calls: list[str] = []

    def hang(self, location: str | Path, *operations: str) -> None:
        def wrap_operation(operation: Callable[..., Any]) -> Callable[..., Any]:
            def wait_and_call(store: DirectoryStore, *arguments: Any) -> Any:
                if store.location == str(location):
                    self.waiting_calls.append(operation.__name__)
                    self._repaired.wait(60)
                return operation(store, *arguments)

            return wait_and_call

        for name in operations or OPERATIONS:
            self._monkeypatch.setattr(DirectoryStore, name, wrap_operation(getattr(DirectoryStore, name)))

    def repair(self) -> None:
        self._repaired.set()


class WatchedStore(DirectoryStore):
    """Records the requests for packs, as their lengths. `before_request` may hold them up."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.requests: list[int] = []
        self.before_request: Callable[[], object] = lambda: None

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        self.requests.append(length)
        self.before_request()
        return super().get_range(name, offset, length)

    def get_size(self, name: str) -> int:
        self.requests.append(0)
        return super().get_size(name)
