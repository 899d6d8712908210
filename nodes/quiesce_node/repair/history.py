"""What a node remembers about its damage and its repairs. The files are described in docs/formats/node-directory.md."""

from __future__ import annotations

from collections.abc import Collection

import msgspec
import structlog

from quiesce.text import DAY_MS, clock_ms
from quiesce_core.base.durable_files import write_durably
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as
from quiesce_node.data_directory import DataDirectory

# A disk that destroys more stores than this in a day must be replaced. Each repair also loads the other nodes.
MAX_REPAIRS_PER_DAY = 3
_MAX_LISTED_LOG_REPAIRS = 10
_log = structlog.get_logger("repair")


class Repair(msgspec.Struct, frozen=True):
    """A finished repair. Every user may read its `cause`, so the text names no data."""

    finished_ms: int
    cause: str
    # The log index of the new store. 0: the Raft log or the identity was repaired.
    store_index: int = 0


class _RepairFile(msgspec.Struct, frozen=True):
    repairs: list[Repair]


class RepairHistory:
    """The latest repairs of a node. The constructor and `add` use the disk.

    Args:
        is_enabled: the setting `self_repair`.
    """

    def __init__(self, data: DataDirectory, *, is_enabled: bool) -> None:
        self._path = data.repairs
        self._is_enabled = is_enabled
        self._repairs = self._read_repairs()

    def add(self, cause: str, *, store_index: int = 0) -> None:
        """Record a repair durably. Raises DiskFailed."""
        repairs = [*self._read_repairs(), Repair(clock_ms(), cause, store_index)]
        store_repairs = [repair for repair in repairs if repair.store_index][-MAX_REPAIRS_PER_DAY:]
        log_repairs = [repair for repair in repairs if not repair.store_index][-_MAX_LISTED_LOG_REPAIRS:]
        self._repairs = sorted(store_repairs + log_repairs, key=repairs.index)
        write_durably(self._path, seal_json(_RepairFile(self._repairs)))

    def list_recent(self) -> list[Repair]:
        """Return the repairs of the last 24 hours, oldest first."""
        return [repair for repair in self._repairs if abs(clock_ms() - repair.finished_ms) < DAY_MS]

    def count_recent_stores(self) -> int:
        """Return how often the store was replaced in the last 24 hours."""
        return sum(repair.store_index > 0 for repair in self.list_recent())

    def get_last_store_repair(self) -> Repair:
        """Return the last repair that has replaced the store. If there was none, its numbers are 0."""
        return next((repair for repair in reversed(self._repairs) if repair.store_index), Repair(0, ""))

    def explain_refusal(self, node_id: int, voters: Collection[int]) -> str:
        """Return why a node must not repair its store, or an empty string. Waiting for other nodes would not help."""
        if not self._is_enabled:
            return "`self_repair` is off"
        if 2 * len(set(voters) - {node_id}) <= len(voters):
            return "the other voters are too few to form a majority"
        if self.count_recent_stores() >= MAX_REPAIRS_PER_DAY:
            return f"it has needed {MAX_REPAIRS_PER_DAY} repairs within 24 hours, so its disk is probably failing"
        return ""

    def _read_repairs(self) -> list[Repair]:
        try:
            return unseal_json_as(_RepairFile, self._path.read_bytes()).repairs
        except FileNotFoundError:
            return []
        except (OSError, MalformedObject, ValueError) as error:
            _log.warning("the list of earlier repairs is lost", path=str(self._path), error=str(error))
            return []


class StoreDamage(msgspec.Struct, frozen=True):
    """Why a store was set aside. Every user may read `cause`. `detail` is for the log, and may name files."""

    cause: str
    detail: str


def mark_store_damaged(data: DataDirectory, damage: StoreDamage) -> None:
    """Record durably that the store must not be opened again. An earlier record stays. Raises DiskFailed."""
    if not data.damage_marker.exists():
        _log.error("the store is set aside", cause=damage.cause, detail=damage.detail)
        write_durably(data.damage_marker, seal_json(damage))


def read_store_damage(data: DataDirectory) -> StoreDamage | None:
    """Return what `mark_store_damaged` has recorded, or None. The record is effective even if it is unreadable."""
    try:
        return unseal_json_as(StoreDamage, data.damage_marker.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, MalformedObject, ValueError) as error:
        return StoreDamage("its store was marked as damaged", f"{data.damage_marker}: {error}")
