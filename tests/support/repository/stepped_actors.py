"""Processes that work on one repository. Each waits before every operation until the test continues or kills it."""

import threading
from collections.abc import Callable, Iterator

from quiesce.errors import QuiesceError
from quiesce_core.repository import ObjectInfo, ObjectStore, Repository
from quiesce_core.repository.keys.encrypted import EncryptedStore
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

_BOUND_S = 20.0


class Killed(BaseException):
    """The process is gone."""


class Actor:
    """A process: `work` runs in a thread, on a repository of its own that waits before each operation."""

    def __init__(self, name: str, shared: Repository, work: Callable[[Repository], object]) -> None:
        self.name = name
        self.error: QuiesceError | None = None
        self.result: object = None
        self.killed = False
        self.done = False
        # The next operation.
        self.next = ""
        self._bug: BaseException | None = None
        self.turn = threading.Lock()
        self._go = threading.Semaphore(0)
        self._stopped = threading.Semaphore(0)
        known = shared.encrypted
        stepped = _SteppedStore(known.inner if known else shared.objects, self)
        repository = Repository(stepped, shared.id, EncryptedStore(stepped, known.keyring) if known else None)
        self._thread = threading.Thread(target=self._run, args=(work, repository), name=name, daemon=True)
        self._thread.start()
        self._wait()

    def _run(self, work: Callable[[Repository], object], repository: Repository) -> None:
        try:
            self.result = work(repository)
        except QuiesceError as error:
            self.error = error
        except Killed:
            pass
        except BaseException as bug:  # noqa: BLE001 - raised in the test
            self._bug = bug
        self.done = True
        self._stopped.release()

    def _wait(self) -> None:
        assert self._stopped.acquire(timeout=_BOUND_S), f"{self.name} hangs before {self.next}"
        if self._bug is not None:
            raise self._bug

    def before(self, operation: str) -> None:
        """Wait for the test, on the thread that is about to do something; one at a time."""
        if self.killed:
            raise Killed
        self.next = operation
        self._stopped.release()
        self._go.acquire()
        if self.killed:
            raise Killed

    def step(self) -> None:
        """Let it do one operation."""
        if not self.done:
            self._go.release()
            self._wait()

    def kill(self) -> None:
        """It does nothing any more, from the operation on before which it stands."""
        self.killed = True
        self.step()
        self._thread.join(_BOUND_S)
        assert self.done

    def finish(self) -> None:
        """Let it run to its end."""
        while not self.done:
            self.step()


class _SteppedStore:
    def __init__(self, store: ObjectStore, actor: Actor) -> None:
        self._store = store
        self._actor = actor
        self.location = store.location

    def _do(self, operation: str, call: Callable[[], object]) -> object:
        with self._actor.turn:
            self._actor.before(operation)
            return call()

    def put_if_absent(self, name: str, data: bytes) -> bool:
        return bool(self._do(f"put {name}", lambda: self._store.put_if_absent(name, data)))

    def replace(self, name: str, data: bytes) -> None:
        self._do(f"replace {name}", lambda: self._store.replace(name, data))

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        return self._do(f"get {name}", lambda: self._store.get(name, limit))

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        return self._do(f"get {name}", lambda: self._store.get_range(name, offset, length))

    def get_size(self, name: str) -> int:
        return self._do(f"size {name}", lambda: self._store.get_size(name))

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        return iter(self._do(f"list {prefix}", lambda: list(self._store.list_objects(prefix))))

    def list_folders(self, prefix: str) -> list[str]:
        return self._do(f"folders {prefix}", lambda: self._store.list_folders(prefix))

    def list_archived_objects(self, prefix: str) -> set[str]:
        return set()

    def delete(self, name: str) -> None:
        self._do(f"delete {name}", lambda: self._store.delete(name))

    def remove_stale_temp_files(self, now_s: float) -> None:
        self._do("clean", lambda: self._store.remove_stale_temp_files(now_s))

    def to_stored_name(self, name: str) -> str:
        return name
