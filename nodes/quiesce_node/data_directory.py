"""The data directory of a node: its layout, its lock, and the file that says to which node it belongs.

`identity.json` is written last when a node is created. A directory without it holds no complete node.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf import json_format

from quiesce import reasons
from quiesce.addresses import parse_members, parse_node_id
from quiesce.errors import DamagedStore, DiskFailed, FileUnusable, InvalidConfiguration
from quiesce.v1 import node_pb2
from quiesce_core.base.durable_files import make_directories, remove_tree, sync_directory, write_durably
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.file_locks import lock_directory
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json, unseal_json_as
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor

IDENTITY_FILE = "identity.json"
# Exists until the node has met all initial members of a new cluster.
BOOTSTRAP_FILE = "meeting"
_FORMAT = 3
# The identity stands for the whole directory, because RocksDB cannot open a store without changing its files.
_OLDER_FORMATS = (1, 2)
_LOCK_FILE = "lock"
_UNFINISHED_MARKER = "bootstrap.unfinished"
# What the attempts of a restore pass on to each other.
_RESTORE_DIRECTORY = "restore"
# Each attempt adds one id, until the first member has finished. That id is among the latest ones.
_MAX_PREPARED_CLUSTERS = 100
# Files that a bootstrap or a restore creates, and that the next attempt removes. The identity comes first: after a
# crash during the removal, the rest must not look like a node.
_NODE_FILES = (
    IDENTITY_FILE,
    "raft",
    "store",
    "checkpoints",
    "ballast",
    "scrub",
    "index-build",
    "damaged",
    "damaged-store",
    "repair.json",
    "log_position",
    "log_position.part",
    BOOTSTRAP_FILE,
    BOOTSTRAP_FILE + ".part",
    IDENTITY_FILE + ".part",
)
_MALFORMED_IDENTITY_ERRORS = (
    KeyError,
    TypeError,
    AttributeError,
    InvalidConfiguration,
    msgspec.ValidationError,
    json_format.ParseError,
)
# The data of replaced nodes. It stays inside the data directory, which may be the only writable place on its disk.
_REPLACED_DIRECTORY = "replaced"
# These belong to no node. File systems create `lost+found` at a mount point.
_IGNORED_FILES = (_LOCK_FILE, _REPLACED_DIRECTORY, "lost+found")


class DataDirectory:
    """The paths in a node's data directory. Call `lock` first."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.raft = path / "raft"
        self.store = path / "store"
        self.checkpoints = path / "checkpoints"
        # The checkpoints of state transfers.
        self.outgoing_checkpoints = self.raft / "outgoing"
        self.incoming_checkpoints = self.raft / "incoming"
        self.ballast = path / "ballast"
        self.index_build = path / "index-build"
        self.damage_marker = path / "damaged"
        self.damaged_store = path / "damaged-store"
        self.repairs = path / "repair.json"
        self.scrub = path / "scrub"
        # Its parent has all files of the running step of the scrub.
        self.scrub_checkpoint = self.scrub / "step" / "checkpoint"
        self.downloads = path / _RESTORE_DIRECTORY / "downloads"
        self._replaced = path / _REPLACED_DIRECTORY
        self._prepared_path = path / _RESTORE_DIRECTORY / "prepared.json"
        self._log_position_path = path / "log_position"
        self._lock_descriptor: int | None = None

    def lock(self) -> None:
        """Create the directory if it is missing, and lock it until `unlock` or the end of the process.

        Raises:
            DirectoryInUse: another process holds the lock.
            DiskFailed: the directory cannot be created or opened.
            DataDirectoryTooOld: an older version wrote it. Not even the lock file is touched.
        """
        # `quiesce nodes check` must be able to lock a damaged directory.
        with suppress(DamagedStore, DiskFailed):
            read_identity(self.path)
        try:
            make_directories(self.path)
            self._lock_descriptor = lock_directory(self.path, _LOCK_FILE)
        except OSError as error:
            raise reasons.build_disk_error("open", self.path, error) from error

    def wait_while_frozen(self) -> None:
        """Block this thread while the file system of the locked directory is frozen, as by `fsfreeze`.

        RocksDB holds the interpreter lock while it writes. If it blocked, the node could not even report its disk.
        Linux blocks an empty write in the same way, and Python releases the interpreter lock for it.
        """
        if self._lock_descriptor is not None:
            # The write that follows reports any error.
            with suppress(OSError):
                os.write(self._lock_descriptor, b"")

    def unlock(self) -> None:
        """Release the lock."""
        if self._lock_descriptor is not None:
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def check_empty_or_unfinished(self) -> None:
        """Check that a new node can be created here: the directory is empty, or an earlier attempt was not finished.

        Raises:
            DirectoryNotEmpty: it has other files.
            DiskFailed: it cannot be read.
        """
        if self._list_contents():
            raise reasons.directory_not_empty(path=self.path)

    def save_identity_copy(self, identity: NodeIdentity) -> None:
        """Keep a copy of the identity beside the Raft log, whose promises belong to that id. Raises DiskFailed."""
        if self.raft.is_dir() and self.read_identity_copy() != identity:
            write_identity(self.raft, identity)

    def read_identity_copy(self) -> NodeIdentity | None:
        """Return the copy of the identity, or None if it is damaged, or the directory is being emptied."""
        return None if (self.path / _UNFINISHED_MARKER).exists() else read_intact_identity(self.raft)

    def restore_identity(self) -> bool:
        """Replace a damaged or missing identity with its copy. Return whether that has happened. Raises DiskFailed."""
        if read_intact_identity(self.path) is not None or (identity := self.read_identity_copy()) is None:
            return False
        write_identity(self.path, identity)
        return True

    def check_identity_not_lost(self) -> None:
        """Check that a directory without an identity does not contain the rest of a node. Raises DamagedStore."""
        if self._list_contents() and any(path.is_dir() for path in (self.raft, self.store, self._replaced)):
            raise DamagedStore(path=self.path, detail=f"{IDENTITY_FILE} is missing")

    def _list_contents(self) -> set[str]:
        """Return the names of the files that a new node must not overwrite. Raises DiskFailed."""
        try:
            names = {entry.name for entry in self.path.iterdir()} if self.path.exists() else set()
        except OSError as error:
            raise reasons.build_disk_error("reading", self.path, error) from error
        return set() if _UNFINISHED_MARKER in names else names.difference(_IGNORED_FILES)

    def set_aside_contents(self, successor_id: int) -> Path | None:
        """Move all files of a replaced node into a subdirectory, and return it. None: there were no files.

        The Raft log moves first. After a crash, the rest can therefore never start, and the replacement continues.

        Raises:
            DiskFailed: the disk reported an error.
        """
        target = self._replaced / f"before-node-{successor_id}"
        try:
            # The ballast contains no data, and the successor needs its space.
            self.ballast.unlink(missing_ok=True)
            names = sorted(self._list_contents(), key=lambda name: name != self.raft.name)
            if not names:
                return None
            while any((target / name).exists() for name in names):
                target = target.with_name(f"{target.name}-again")
            target.mkdir(parents=True, exist_ok=True)
            sync_directory(self._replaced)
            sync_directory(self.path)
            for name in names:
                (self.path / name).rename(target / name)
                sync_directory(target)
                sync_directory(self.path)
                hit_failpoint("node.replace.moved_file")
        except OSError as error:
            raise reasons.build_disk_error("rename", self.path, error) from error
        return target

    def begin_initialization(self, *, for_restore: bool = False) -> None:
        """Start to create a node. First remove what an unfinished attempt has left.

        With `for_restore`, the downloads of earlier attempts and the prepared cluster ids stay.

        Raises:
            DirectoryNotEmpty: there are files that do not come from an unfinished attempt.
            DiskFailed: the disk reported an error.
        """
        self.check_empty_or_unfinished()
        try:
            (self.path / _UNFINISHED_MARKER).touch()
            sync_directory(self.path)
            for name in _NODE_FILES:
                leftover = self.path / name
                if leftover.is_dir():
                    shutil.rmtree(leftover)
                else:
                    leftover.unlink(missing_ok=True)
        except OSError as error:
            raise reasons.build_disk_error("bootstrap", self.path, error) from error
        if not for_restore:
            self.remove_restore_files()

    def discard_contents(self, *, for_restore: bool = False) -> None:
        """Empty the directory of a node that never took part in a cluster. After a crash, the next start finishes this.

        With `for_restore`, the files for the next attempt stay, as in `begin_initialization`.

        Raises:
            DiskFailed: the disk reported an error.
        """
        try:
            (self.path / _UNFINISHED_MARKER).touch()
            sync_directory(self.path)
        except OSError as error:
            raise reasons.build_disk_error("discard", self.path, error) from error
        self.begin_initialization(for_restore=for_restore)
        if not (self.path / _RESTORE_DIRECTORY).exists():
            self.finish_initialization()

    def prepare_restore(self, cluster_id: str) -> None:
        """Record durably that this directory is meant for a new cluster, and has not taken part in it.

        Without this record, a node whose restore has failed would look like a member that has lost its disk, and with
        the disk its votes and acknowledgements. Such a member must never return under its old id.

        Raises:
            DirectoryNotEmpty, DiskFailed: as in `begin_initialization`.
        """
        self.check_empty_or_unfinished()
        cluster_ids = [*self.read_prepared_cluster_ids(), cluster_id][-_MAX_PREPARED_CLUSTERS:]
        try:
            (self.path / _UNFINISHED_MARKER).touch()
            sync_directory(self.path)
            self._prepared_path.parent.mkdir(exist_ok=True)
            sync_directory(self.path)
        except OSError as error:
            raise reasons.build_disk_error("create", self._prepared_path.parent, error) from error
        write_durably(self._prepared_path, seal_json(_PreparedRestores(cluster_ids)))

    def read_prepared_cluster_ids(self) -> list[str]:
        """Return the ids that `prepare_restore` has recorded. A record that cannot be read proves nothing."""
        try:
            return unseal_json_as(_PreparedRestores, self._prepared_path.read_bytes()).cluster_ids
        except (OSError, MalformedObject, ValueError):
            return []

    def remove_restore_files(self) -> None:
        """Remove the downloads and the prepared cluster ids durably. Call this before the node takes part in a cluster.

        Raises:
            DiskFailed: the disk reported an error.
        """
        if (self.path / _RESTORE_DIRECTORY).exists():
            remove_tree(self.path / _RESTORE_DIRECTORY)
            sync_directory(self.path)

    def finish_initialization(self) -> None:
        """Record that the node is complete, after its identity was written.

        Raises:
            DiskFailed: the disk reported an error.
        """
        try:
            (self.path / _UNFINISHED_MARKER).unlink(missing_ok=True)
            sync_directory(self.path)
        except OSError as error:
            raise reasons.build_disk_error("fsync", self.path, error) from error

    def list_checkpoint_epochs(self) -> list[int]:
        """Return the epochs of all checkpoints in the directory, ascending."""
        try:
            return sorted(int(entry.name) for entry in self.checkpoints.iterdir() if entry.name.isdigit())
        except FileNotFoundError:
            return []

    def list_checkpoint_directories(self) -> list[Path]:
        """Return the checkpoints that share tables with the store: those for backups, and those for other nodes."""
        return [path for parent in (self.checkpoints, self.outgoing_checkpoints) for path in parent.glob("[0-9a-f]*")]

    def remove_checkpoint(self, epoch: int) -> None:
        """Remove the checkpoint of an epoch, if it exists.

        When a lease ends, the state machine removes its checkpoint itself.
        """
        shutil.rmtree(self.checkpoints / str(epoch), ignore_errors=True)

    def find_checkpoint(self, epoch: int) -> tuple[Path, node_pb2.CheckpointPosition] | None:
        """Return the checkpoint of an epoch and its log position, or None if there is none."""
        path = self.checkpoints / str(epoch)
        try:
            position = self.read_log_position()
        except MalformedObject:
            # A checkpoint without a log position is useless. The backup will take another one.
            return None
        return (path, position) if position is not None and path.is_dir() and position.epoch == epoch else None

    def read_log_position(self) -> node_pb2.CheckpointPosition | None:
        """Return the log position of the latest checkpoint, or None if there is none since the machine was started.

        Neither the checkpoint nor this file is synced, so a power failure may have destroyed them.

        Raises:
            MalformedObject: the file is damaged.
        """
        try:
            content = self._log_position_path.read_bytes()
        except OSError:
            return None
        if not content or (document := unseal_json(content)).pop("boot", "") != _read_boot_id():
            return None
        try:
            return node_pb2.CheckpointPosition(**document)
        except (TypeError, ValueError) as error:
            raise MalformedObject(str(error)) from error

    def record_log_position(self, position: node_pb2.CheckpointPosition) -> None:
        """Record the log position of the checkpoint that was just taken. May run on any thread.

        Raises:
            DiskFailed: the disk reported an error.
        """
        content = {field.name: getattr(position, field.name) for field in position.DESCRIPTOR.fields}
        temporary_path = self._log_position_path.with_name(self._log_position_path.name + ".part")
        try:
            # An fsync would delay the commands that follow the checkpoint.
            temporary_path.write_bytes(seal_json({**content, "boot": _read_boot_id()}))
            temporary_path.replace(self._log_position_path)
        except OSError as error:
            raise reasons.build_disk_error("writing", self._log_position_path, error) from error


class _PreparedRestores(msgspec.Struct, frozen=True):
    cluster_ids: list[str]


def _read_boot_id() -> str:
    """Return an id that changes when the machine is started, or "" if the system has none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The identity of a node.

    `members` has the addresses by node id, including this node, from the time when the node was created. They are used
    until the replicated membership is known. `configured` has the members that the configuration named when it was last
    applied; empty if it never named any. `removed` is permanent.

    `cluster_id` is empty until the initial members have agreed on it. `restored_by` is as in `NodeStatus`.
    """

    node_id: int
    cluster_id: str
    members: Mapping[int, str]
    configured: Mapping[int, str] = field(default_factory=dict)
    removed: bool = False
    cluster_name: str = ""
    ancestors: tuple[Ancestor, ...] = ()
    restored_by: node_pb2.RestoreNodeRequest | None = None

    @classmethod
    def from_lineage(
        cls, node_id: int, lineage: Lineage, members: Mapping[int, str], configured: Mapping[int, str] | None = None
    ) -> NodeIdentity:
        """Return the identity of a new node of a cluster."""
        return cls(node_id, lineage.cluster_id, members, configured or {}, False, lineage.name, lineage.ancestors)

    @property
    def lineage(self) -> Lineage:
        """The id, the name and the ancestors of the node's cluster."""
        return Lineage(self.cluster_id, self.cluster_name, self.ancestors)


def read_identity(directory: Path) -> NodeIdentity | None:
    """Return the identity in a data directory, or None if the directory holds no complete node.

    Raises:
        DamagedStore: the file exists but is malformed.
        DataDirectoryTooOld: an older version wrote the directory.
    """
    path = directory / IDENTITY_FILE
    try:
        document = _read_identity_file(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise reasons.build_disk_error("read", path, error) from error
    except (MalformedObject, ValueError) as error:
        raise DamagedStore(path=path, detail=str(error)) from error
    try:
        identity = _parse_identity(path, document)
    except _MALFORMED_IDENTITY_ERRORS as error:
        raise DamagedStore(path=path, detail=f"{type(error).__name__}: {error}") from error
    awaits_id = identity.cluster_name and (directory / BOOTSTRAP_FILE).exists()
    if identity.node_id not in identity.members or not (identity.cluster_id or awaits_id):
        raise DamagedStore(path=path, detail="the cluster id is missing, or this node is missing in the members")
    return identity


def read_intact_identity(directory: Path) -> NodeIdentity | None:
    """Return the identity in a directory, or None if it is missing or damaged."""
    try:
        return read_identity(directory)
    except DamagedStore:
        return None


def require_identity(directory: Path) -> NodeIdentity:
    """Return the identity in a data directory.

    Raises:
        FileUnusable: the directory holds no node.
        DamagedStore: the identity is malformed.
    """
    identity = read_identity(directory)
    if identity is None:
        raise FileUnusable(file=directory, detail="it is not the data directory of a node")
    return identity


def _parse_identity(path: Path, document: Mapping[str, Any]) -> NodeIdentity:
    if document["format"] != _FORMAT:
        raise DamagedStore(path=path, detail=f"format {document['format']} is not known to this version")
    members = parse_members("members", document["members"])
    node_id = parse_node_id("node_id", document["node_id"])
    cluster_id = str(document["cluster_id"])
    configured = parse_members("configured", document["configured"])
    removed = document["removed"] is True
    ancestors = msgspec.convert(document["ancestors"], tuple[Ancestor, ...])
    restored_by = None
    if "restored_by" in document:
        restored_by = node_pb2.RestoreNodeRequest()
        json_format.ParseDict(document["restored_by"], restored_by, ignore_unknown_fields=True)
    cluster_name = str(document["cluster_name"])
    return NodeIdentity(node_id, cluster_id, members, configured, removed, cluster_name, ancestors, restored_by)


def write_identity(directory: Path, identity: NodeIdentity) -> None:
    """Write the identity atomically: after a crash, the file has either its old or its new content.

    Raises:
        DiskFailed: the file could not be written.
    """
    content = {
        "format": _FORMAT,
        "node_id": identity.node_id,
        "cluster_id": identity.cluster_id,
        "cluster_name": identity.cluster_name,
        "ancestors": identity.ancestors,
        "members": {str(node): address for node, address in sorted(identity.members.items())},
        "configured": {str(node): address for node, address in sorted(identity.configured.items())},
        "removed": identity.removed,
    }
    if identity.restored_by is not None:
        content["restored_by"] = json_format.MessageToDict(identity.restored_by, preserving_proto_field_name=True)
    write_durably(directory / IDENTITY_FILE, seal_json(content))


def _read_identity_file(path: Path) -> Any:
    data = path.read_bytes()
    document = json.loads(data)
    # Format 1 has no checksum. In the others, it tells an older format from a flipped bit.
    if not isinstance(document, dict) or document.get("format") != 1 or "checksum" in document:
        document = unseal_json(data)
    if document.get("format") in _OLDER_FORMATS:
        raise reasons.data_directory_too_old(path=path.parent)
    return document


class BootstrapRecord(msgspec.Struct, frozen=True):
    """The initial members that a node has answered, and the cluster ids that it has named to them."""

    answered: frozenset[int]
    cluster_ids: tuple[str, ...] = ()


def read_bootstrap_record(directory: Path) -> BootstrapRecord | None:
    """Return what a node has answered to the other initial members, or None if it takes part in the cluster.

    Raises:
        DamagedStore, DiskFailed: the record cannot be read.
    """
    path = directory / BOOTSTRAP_FILE
    try:
        return unseal_json_as(BootstrapRecord, path.read_bytes())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise reasons.build_disk_error("read", path, error) from error
    except (MalformedObject, ValueError) as error:
        raise DamagedStore(path=path, detail=f"{type(error).__name__}: {error}") from error


def write_bootstrap_record(directory: Path, record: BootstrapRecord) -> None:
    """Record what a node has answered to the other initial members. Raises DiskFailed."""
    write_durably(directory / BOOTSTRAP_FILE, seal_json(record))
