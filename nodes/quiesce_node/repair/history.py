"""A node's on-disk repair history and damage marker. docs/formats/node-directory.md describes both files.

The history limits how often a node repairs itself. The marker keeps a damaged store from being opened after a restart.
"""

from collections.abc import Collection

import msgspec
import structlog

from quiesce.text import DAY_MS, clock_ms
from quiesce_core.base.durable_files import write_durably
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json_as
from quiesce_node.data_directory import DataDirectory

# A disk that corrupts more stores than this per day must be replaced. Each repair also puts load on the other nodes.
MAX_REPAIRS_PER_DAY = 3
_MAX_LISTED_LOG_REPAIRS = 10
_log = structlog.get_logger("repair")


class Repair(msgspec.Struct, frozen=True):
    """A completed repair. Every user can read `cause`, so it must not reveal any data."""

    finished_ms: int
    cause: str
    # The log index of the new store, or 0 for a repair of the Raft log or the identity file.
    store_index: int = 0


class _RepairFile(msgspec.Struct, frozen=True):
    repairs: list[Repair]


class RepairHistory:
    """A node's most recent repairs. The constructor and `add` do blocking disk I/O.

    Args:
        is_enabled: the value of the `self_repair` setting.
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
        """Return the last repair that replaced the store, or an empty Repair if there was none."""
        return next((repair for repair in reversed(self._repairs) if repair.store_index), Repair(0, ""))

    def explain_refusal(self, node_id: int, voters: Collection[int]) -> str:
        """Return why a node must not repair its store, or an empty string. Waiting for other nodes would not help."""
        if not self._is_enabled:
            return "`self_repair` is off"
        # With only one other voter, as during a replacement, the node waits for a third. The quorum needs its vote.
        if not set(voters) - {node_id}:
            return "there is no other voter"
        if self.count_recent_stores() >= MAX_REPAIRS_PER_DAY:
            return f"the node needed {MAX_REPAIRS_PER_DAY} repairs within 24 hours, so its disk is probably failing"
        return ""

    def _read_repairs(self) -> list[Repair]:
        try:
            return unseal_json_as(_RepairFile, self._path.read_bytes()).repairs
        except FileNotFoundError:
            return []
        except (OSError, MalformedObject, ValueError) as error:
            _log.warning("could not read the repair history", path=str(self._path), error=str(error))
            return []


class StoreDamage(msgspec.Struct, frozen=True):
    """Why a store was set aside. Every user can read `cause`. `detail` is for the log, and may contain file names."""

    cause: str
    detail: str


def mark_store_damaged(data: DataDirectory, damage: StoreDamage) -> None:
    """Write the marker that keeps the store from being opened again, unless it already exists. Raises DiskFailed."""
    if not data.damage_marker.exists():
        _log.error("the store was moved aside", cause=damage.cause, detail=damage.detail)
        write_durably(data.damage_marker, seal_json(damage))


def read_store_damage(data: DataDirectory) -> StoreDamage | None:
    """Return the contents of the damage marker, or None if there is none. An unreadable marker still takes effect."""
    try:
        return unseal_json_as(StoreDamage, data.damage_marker.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, MalformedObject, ValueError) as error:
        return StoreDamage("its store was marked as damaged", f"{data.damage_marker}: {error}")
