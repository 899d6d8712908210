"""A node's data directory: its layout, its lock, and the identity file, which records its node id and cluster.

A bootstrap, a restore or a salvage creates a node in several steps, and may crash between any two of them. It
therefore first creates an "unfinished" marker, which allows the next attempt to delete the leftovers, and writes
`identity.json` last. A directory without that file does not contain a complete node.
"""

import json
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf import json_format

from quiesce.addresses import parse_members, parse_node_id
from quiesce.errors import (
    DamagedStore,
    DataDirectoryTooOld,
    DirectoryNotEmpty,
    DiskFailed,
    FileAccessDenied,
    FileUnusable,
    InvalidConfiguration,
    build_disk_error,
)
from quiesce.v1 import node_pb2
from quiesce_core.base.durable_files import make_directories, remove_tree, sync_directory, write_durably
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.file_locks import lock_directory
from quiesce_core.base.permissions import (
    LOST_AND_FOUND,
    explain_denied_access,
    refuse_root_in_foreign_directory,
    walk_tree,
)
from quiesce_core.snapshot.containers import MalformedObject, seal_json, unseal_json, unseal_json_as
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor

IDENTITY_FILE = "identity.json"
# Exists while the node is still bootstrapping a new cluster with the other initial members.
BOOTSTRAP_FILE = "meeting"
# The identity file's format versions the entire directory, because RocksDB cannot open a store without modifying it.
# Every later release must open format 4. A higher format needs a migration that is safe against a crash, and that waits
# until the cluster level rises, so that a rollback stays possible. tests/e2e/promises/test_recorded_sites.py checks it.
_FORMAT = 4
# These are refused, because the commands in their Raft logs had other meanings. Never add a format here.
_OLDER_FORMATS = (1, 2, 3)
_LOCK_FILE = "lock"
_UNFINISHED_MARKER = "bootstrap.unfinished"
# Contains the state that is kept from one restore attempt to the next.
_RESTORE_DIRECTORY = "restore"
# Each restore attempt adds a cluster id until one member succeeds, so the id that matters is among the most recent.
_MAX_PREPARED_CLUSTERS = 100
# Files that a bootstrap or a restore creates, and that the next attempt deletes. The identity is deleted first, so that
# the remaining files do not look like a node after a crash.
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
REPLACED_DIRECTORY = "replaced"
# These do not belong to a node. File systems create `lost+found` at a mount point.
_IGNORED_FILES = (_LOCK_FILE, REPLACED_DIRECTORY, LOST_AND_FOUND)


class DataDirectory:
    """The paths in a node's data directory, and the operations on them. Call `lock` first."""

    def __init__(self, path: Path) -> None:
        """Compute the paths, without touching the disk."""
        self.path = path
        self.raft = path / "raft"
        self.store = path / "store"
        self.checkpoints = path / "checkpoints"
        # Checkpoints that are being sent or received in a state transfer.
        self.outgoing_checkpoints = self.raft / "outgoing"
        self.incoming_checkpoints = self.raft / "incoming"
        self.ballast = path / "ballast"
        self.index_build = path / "index-build"
        self.damage_marker = path / "damaged"
        self.damaged_store = path / "damaged-store"
        self.repairs = path / "repair.json"
        self.scrub = path / "scrub"
        # The parent directory contains all files of the current scrub step.
        self.scrub_checkpoint = self.scrub / "step" / "checkpoint"
        self.downloads = path / _RESTORE_DIRECTORY / "downloads"
        self._replaced = path / REPLACED_DIRECTORY
        self._prepared_path = path / _RESTORE_DIRECTORY / "prepared.json"
        self._log_position_path = path / "log_position"
        self._lock_descriptor: int | None = None

    def check_access(self) -> None:
        """Check that this user may use the directory, and can read its files. Otherwise files would appear to be lost.

        Raises:
            WrongUser: this process is root, and the directory belongs to another user.
            FileAccessDenied: a file or a directory cannot be read.
        """
        refuse_root_in_foreign_directory(self.path, IDENTITY_FILE)
        # Skip unrelated files, which must not keep the node from starting.
        trees = (walk_tree(self.path / name) for name in (*_NODE_FILES, _RESTORE_DIRECTORY, _LOCK_FILE))
        for path in chain([self.path], *trees):
            try:
                # Looking up `.` also needs the permission to enter the directory.
                os.close(os.open(f"{path}/." if path.is_dir() else path, os.O_RDONLY | os.O_NONBLOCK))
            except PermissionError as error:
                raise FileAccessDenied(operation="open", path=path, detail=explain_denied_access(path)) from error
            except OSError:
                # The code that needs this file knows whether it may be missing.
                continue

    def lock(self) -> None:
        """Create the directory if necessary, and lock it until `unlock` is called or the process exits.

        Raises:
            DirectoryInUse: another process holds the lock.
            DiskFailed: the directory cannot be created or opened.
            WrongUser, FileAccessDenied: see `check_access`.
            DataDirectoryTooOld: the directory has format 1, 2 or 3. Nothing is modified, not even the lock file.
        """
        self.check_access()
        # Check only the format version, because `quiesce nodes check` must be able to lock a damaged directory.
        with suppress(DamagedStore, DiskFailed):
            read_identity(self.path)
        try:
            make_directories(self.path)
            self._lock_descriptor = lock_directory(self.path, _LOCK_FILE)
        except OSError as error:
            raise build_disk_error("open", self.path, error) from error

    def wait_while_frozen(self) -> None:
        """Block this thread while the locked directory's file system is frozen, for example by `fsfreeze`.

        RocksDB holds the interpreter lock while it writes, so a blocked write would stop the node from even reporting
        the problem. Linux also blocks a zero-length write, for which Python does release the interpreter lock.
        """
        if self._lock_descriptor is not None:
            # The real write that follows will report any error.
            with suppress(OSError):
                os.write(self._lock_descriptor, b"")

    def is_in_place(self) -> bool:
        """Return whether the path still leads to the directory that was locked, with its identity and its store."""
        if self._lock_descriptor is None:
            return False
        try:
            is_same = os.path.samestat(os.fstat(self._lock_descriptor), (self.path / _LOCK_FILE).stat())
        except OSError:
            return False
        identity_files = (self.path / IDENTITY_FILE, self.raft / IDENTITY_FILE)
        return is_same and self.store.is_dir() and all(path.exists() for path in identity_files)

    def unlock(self) -> None:
        """Release the lock."""
        if self._lock_descriptor is not None:
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def check_empty_or_unfinished(self) -> None:
        """Check that a new node can be created here: the directory must be empty, or marked as unfinished.

        Raises:
            DirectoryNotEmpty: the directory contains other files.
            DiskFailed: the directory cannot be read.
        """
        if self._list_contents():
            raise DirectoryNotEmpty(path=self.path)

    def save_identity_copy(self, identity: NodeIdentity) -> None:
        """Keep a copy of the identity next to the Raft log, whose votes belong to this node id. Raises DiskFailed."""
        if self.raft.is_dir() and self.read_identity_copy() != identity:
            write_identity(self.raft, identity)

    def read_identity_copy(self) -> NodeIdentity | None:
        """Return the copy of the identity, or None if it is unusable or the directory is marked as unfinished."""
        return None if (self.path / _UNFINISHED_MARKER).exists() else read_intact_identity(self.raft)

    def restore_identity(self) -> bool:
        """Replace a damaged or missing identity with its copy. Return whether it was replaced. Raises DiskFailed."""
        if read_intact_identity(self.path) is not None:
            return False
        identity = self.read_identity_copy()
        if identity is None:
            return False
        write_identity(self.path, identity)
        return True

    def check_identity_not_lost(self) -> None:
        """Raise DamagedStore if this directory, which has no identity file, still contains a node's data."""
        if self._list_contents() and any(path.is_dir() for path in (self.raft, self.store, self._replaced)):
            raise DamagedStore(path=self.path, detail=f"{IDENTITY_FILE} is missing")

    def _list_contents(self) -> set[str]:
        """Return the names of the files that a new node must not overwrite. Raises DiskFailed."""
        try:
            names = {entry.name for entry in self.path.iterdir()} if self.path.exists() else set()
        except OSError as error:
            raise build_disk_error("reading", self.path, error) from error
        return set() if _UNFINISHED_MARKER in names else names.difference(_IGNORED_FILES)

    def set_aside_contents(self, successor_id: int) -> Path | None:
        """Move a replaced node's files into a subdirectory. Return the subdirectory, or None if there were no files.

        The Raft log is moved first, so that after a crash the old node cannot start again, and the replacement resumes.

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

            # Never overwrite files that were set aside earlier.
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
            raise build_disk_error("rename", self.path, error) from error
        return target

    def begin_initialization(self, *, for_restore: bool = False) -> None:
        """Begin creating a node: mark the directory as unfinished, and delete the leftovers of earlier attempts.

        With `for_restore`, the cached downloads and the prepared cluster ids are kept.

        Raises:
            DirectoryNotEmpty: the directory contains files that were not left by an unfinished attempt.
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
            raise build_disk_error("bootstrap", self.path, error) from error
        if not for_restore:
            self.remove_restore_files()

    def discard_contents(self, *, for_restore: bool = False) -> None:
        """Empty the directory of a node that never took part in a cluster. After a crash, the next start completes it.

        With `for_restore`, the files needed by the next restore attempt are kept, as in `begin_initialization`.

        Raises:
            DiskFailed: the disk reported an error.
        """
        try:
            (self.path / _UNFINISHED_MARKER).touch()
            sync_directory(self.path)
        except OSError as error:
            raise build_disk_error("discard", self.path, error) from error
        self.begin_initialization(for_restore=for_restore)
        if not (self.path / _RESTORE_DIRECTORY).exists():
            self.finish_initialization()

    def prepare_restore(self, cluster_id: str) -> None:
        """Durably record that this node is going to be restored into `cluster_id`, and has not yet taken part in it.

        Without this record, a node whose restore failed would look like a member that lost its disk. Such a member
        has forgotten its votes and acknowledgements, so it must never rejoin under its old id.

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
            raise build_disk_error("create", self._prepared_path.parent, error) from error
        write_durably(self._prepared_path, seal_json(_PreparedRestores(cluster_ids)))

    def read_prepared_cluster_ids(self) -> list[str]:
        """Return the cluster ids recorded by `prepare_restore`, or an empty list if the record is unreadable."""
        try:
            return unseal_json_as(_PreparedRestores, self._prepared_path.read_bytes()).cluster_ids
        except OSError, MalformedObject, ValueError:
            return []

    def remove_restore_files(self) -> None:
        """Durably delete the downloads and the prepared cluster ids. Call this before the node takes part in a cluster.

        Raises:
            DiskFailed: the disk reported an error.
        """
        if (self.path / _RESTORE_DIRECTORY).exists():
            remove_tree(self.path / _RESTORE_DIRECTORY)
            sync_directory(self.path)

    def finish_initialization(self) -> None:
        """Remove the "unfinished" marker. For a new node, call this after writing its identity.

        Raises:
            DiskFailed: the disk reported an error.
        """
        try:
            (self.path / _UNFINISHED_MARKER).unlink(missing_ok=True)
            sync_directory(self.path)
        except OSError as error:
            raise build_disk_error("fsync", self.path, error) from error

    def list_checkpoint_epochs(self) -> list[int]:
        """Return the lease epochs for which a checkpoint exists, in ascending order."""
        try:
            return sorted(int(entry.name) for entry in self.checkpoints.iterdir() if entry.name.isdigit())
        except FileNotFoundError:
            return []

    def list_checkpoint_directories(self) -> list[Path]:
        """Return the checkpoints for backups and outgoing state transfers. They share table files with the store."""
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
        if position is None or not path.is_dir() or position.epoch != epoch:
            return None
        return path, position

    def read_log_position(self) -> node_pb2.CheckpointPosition | None:
        """Return the log position of the latest checkpoint, or None if none was taken since the machine booted.

        Neither the checkpoint nor this file is synced, so they cannot be trusted after a possible power failure.

        Raises:
            MalformedObject: the file is damaged.
        """
        try:
            content = self._log_position_path.read_bytes()
        except OSError:
            return None
        if not content:
            return None
        document = unseal_json(content)
        if document.pop("boot", "") != _read_boot_id():
            return None
        try:
            return node_pb2.CheckpointPosition(**document)
        except (TypeError, ValueError) as error:
            raise MalformedObject(str(error)) from error

    def record_log_position(self, position: node_pb2.CheckpointPosition) -> None:
        """Record the log position of the checkpoint that was just taken. Safe to call from any thread.

        Raises:
            DiskFailed: the disk reported an error.
        """
        content = {field.name: getattr(position, field.name) for field in position.DESCRIPTOR.fields}
        temporary_path = self._log_position_path.with_name(self._log_position_path.name + ".part")
        try:
            # Do not fsync, because that would delay the commands that follow the checkpoint.
            temporary_path.write_bytes(seal_json({**content, "boot": _read_boot_id()}))
            temporary_path.replace(self._log_position_path)
        except OSError as error:
            raise build_disk_error("writing", self._log_position_path, error) from error


class _PreparedRestores(msgspec.Struct, frozen=True):
    cluster_ids: list[str]


def _read_boot_id() -> str:
    """Return an id that changes on every boot, or "" if the system does not provide one."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The contents of `identity.json`: which node this is, and which cluster it belongs to.

    Attributes:
        cluster_id: empty until the initial members have agreed on it.
        members: the addresses of all members, including this node, at the time the node was created. They are used
            until the replicated membership is known.
        configured: the `members` setting as it was last applied. Empty if it was never set.
        removed: the node was permanently removed from its cluster.
        restored_by: see the field with the same name in `NodeStatus`.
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
        """Return the identity for a new node in the cluster that `lineage` describes."""
        return cls(
            node_id=node_id,
            cluster_id=lineage.cluster_id,
            members=members,
            configured=configured or {},
            cluster_name=lineage.name,
            ancestors=lineage.ancestors,
        )

    @property
    def lineage(self) -> Lineage:
        """The id, the name and the ancestors of the node's cluster."""
        return Lineage(self.cluster_id, self.cluster_name, self.ancestors)


def read_identity(directory: Path) -> NodeIdentity | None:
    """Read and validate the identity in a data directory. Return None if there is no identity file.

    Raises:
        DamagedStore: the file exists but is malformed.
        DataDirectoryTooOld: the directory has format 1, 2 or 3.
    """
    path = directory / IDENTITY_FILE
    try:
        document = _read_identity_file(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise build_disk_error("read", path, error) from error
    except (MalformedObject, ValueError) as error:
        raise DamagedStore(path=path, detail=str(error)) from error
    try:
        identity = _parse_identity(path, document)
    except _MALFORMED_IDENTITY_ERRORS as error:
        raise DamagedStore(path=path, detail=f"{type(error).__name__}: {error}") from error

    # The cluster id may be empty only while the initial members are still agreeing on it.
    is_bootstrapping = identity.cluster_name and (directory / BOOTSTRAP_FILE).exists()
    if identity.node_id not in identity.members or not (identity.cluster_id or is_bootstrapping):
        raise DamagedStore(path=path, detail="the cluster id is missing, or this node is not in the member list")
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
        FileUnusable: the directory does not contain a node.
        DamagedStore: the identity is malformed.
    """
    identity = read_identity(directory)
    if identity is None:
        raise FileUnusable(file=directory, detail="it is not the data directory of a node")
    return identity


def _parse_identity(path: Path, document: Mapping[str, Any]) -> NodeIdentity:
    if document["format"] != _FORMAT:
        raise DamagedStore(path=path, detail=f"format {document['format']} is not supported by this version")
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
    # Format 1 has no checksum. For all others, verify it first, so that a flipped bit is not taken for an old format.
    is_format_1 = isinstance(document, dict) and document.get("format") == 1 and "checksum" not in document
    if not is_format_1:
        document = unseal_json(data)
    if document.get("format") in _OLDER_FORMATS:
        raise DataDirectoryTooOld(path=path.parent)
    return document


class BootstrapRecord(msgspec.Struct, frozen=True):
    """The initial members that this node replied to during bootstrap, and the cluster ids that it sent them."""

    answered: frozenset[int]
    cluster_ids: tuple[str, ...] = ()


def read_bootstrap_record(directory: Path) -> BootstrapRecord | None:
    """Return the node's bootstrap record, or None if the node is not bootstrapping.

    Raises:
        DamagedStore, DiskFailed: the record cannot be read.
    """
    path = directory / BOOTSTRAP_FILE
    try:
        return unseal_json_as(BootstrapRecord, path.read_bytes())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise build_disk_error("read", path, error) from error
    except (MalformedObject, ValueError) as error:
        raise DamagedStore(path=path, detail=f"{type(error).__name__}: {error}") from error


def write_bootstrap_record(directory: Path, record: BootstrapRecord) -> None:
    """Durably write the node's bootstrap record. Raises DiskFailed."""
    write_durably(directory / BOOTSTRAP_FILE, seal_json(record))
