"""The keys in use. Each key is a record that is used for a while, checked, and replaced by a new one."""

from random import Random

from quiesce import AsyncClient
from quiesce.errors import QuiesceError
from quiesce.records import RID, Record, create
from tests.robustness.chaos.key_history import KeyHistory
from tests.robustness.chaos.models import VersionedRegister
from tests.robustness.chaos.observations import VersionObservation, contradictions
from tests.robustness.chaos.recorder import Recorder
from tests.robustness.chaos.workload_context import HistoryCut, WorkloadContext

DATABASE = "registers"
CLASS = "Register"
_IN_USE = 5
_PAUSE_S = 0.05


class RegisterKey(KeyHistory):
    """A register, and its versions at known log indexes."""

    def __init__(self, rid: RID, value: str, index: int, recorder: Recorder) -> None:
        super().__init__(str(rid), VersionedRegister((1, value)), recorder)
        self.rid = rid
        # The latest version that any client has seen.
        self.version = 1
        self._sightings = [VersionObservation(index, 1, value, True, "the ring")]

    def see(self, index: int, record: Record, who: str) -> None:
        self._sightings.append(VersionObservation(index, record.version, value_of(record), False, who))

    def changed(self, index: int, version: int, value: str, who: str) -> None:
        self._sightings.append(VersionObservation(index, version, value, True, who))

    def judge(self) -> None:
        super().judge()
        for text in contradictions(self._sightings):
            self._recorder.violate(f"key {self.name}: {text}")

    def judge_cut(self, cut: HistoryCut, record: Record | None) -> None:
        """Check the register at a recovery point. None: it does not exist there."""
        version, value = (0, None) if record is None else (record.version, value_of(record))
        for seen in self._sightings:
            if (
                (seen.index <= cut.included and version < seen.version)
                or (seen.index > cut.last and version + seen.change > seen.version)
                or (version == seen.version and value != seen.value)
            ):
                self._recorder.violate(f"key {self.name}: {cut} has version {version} = {value!r}, but {seen}")
                return


class KeyPool:
    """The keys of a run."""

    def __init__(self, world: WorkloadContext) -> None:
        self._world = world
        self.all: list[RegisterKey] = []
        self._in_use: list[RegisterKey] = []
        self._judged = 0

    def choose(self, rng: Random) -> RegisterKey | None:
        """Return a random key that is in use, or None."""
        return rng.choice(self._in_use) if self._in_use else None

    def some(self, rng: Random, count: int) -> list[RegisterKey]:
        """Return random keys, including retired ones."""
        return rng.sample(self.all, min(count, len(self.all)))

    async def fill(self, client: AsyncClient) -> None:
        """Create keys until enough are in use.

        Raises:
            QuiesceError: a key was not created, as far as is known.
        """
        while len(self._in_use) < _IN_USE:
            value = f"new/{len(self.all)}"
            answer = await client.database(DATABASE).write([create({"value": value}, class_name=CLASS)])
            key = RegisterKey(answer[0].rid, value, answer.log_index, self._world.recorder)
            self.all.append(key)
            self._in_use.append(key)

    async def keep_filled(self) -> None:
        """Retire worn keys, check each one after its last operation has ended, and create new keys."""
        retired: list[RegisterKey] = []
        async with self._world.client("ring") as client:
            async for _ in self._world.turns(self._world.random("ring"), _PAUSE_S):
                retired += [key for key in self._in_use if key.worn]
                self._in_use = [key for key in self._in_use if not key.worn]
                for key in [key for key in retired if not key.pending]:
                    retired.remove(key)
                    key.judge()
                try:
                    await self.fill(client)
                except QuiesceError:
                    continue

    def judge(self, found: dict[RID, Record]) -> None:
        """Check every key against the final content."""
        for key in self.all:
            record = found.get(key.rid)
            key.saw_last((0, "no such record") if record is None else (record.version, value_of(record)), "read")
            key.judge()


def value_of(record: Record) -> str:
    return str(record.document()["value"])
