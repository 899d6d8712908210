"""The directory of a local cluster, whose nodes all run on one machine: its `cluster.json` and its lock.

`quiesce up` and `quiesce restore` create such a directory, and `quiesce up` runs the cluster in it.
"""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from quiesce.addresses import join_address, parse_address
from quiesce.client.connections import split_addresses
from quiesce.errors import DirectoryNotEmpty, FileUnusable, QuiesceError
from quiesce_core.base.durable_files import make_directories, write_durably
from quiesce_core.base.file_locks import lock_directory
from quiesce_node.data_directory import read_identity

CLUSTER_FILE = "cluster.json"
LOCK_FILE = "up.lock"
# Marks the node directories as incomplete. A restore removes it after writing the cluster file.
RESTORE_MARKER = "restore.unfinished"
# Files that may be left over if an earlier start crashed.
_LEFTOVER_FILES = frozenset((LOCK_FILE, f"{CLUSTER_FILE}.part", "lost+found"))


class ClusterLayout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of `cluster.json`. The cluster id is not included, because the node directories store it."""

    cluster_name: str
    members: dict[int, str]
    coordinator: str
    repository: str
    # Additional repositories, by name.
    repositories: dict[str, str] = {}

    @property
    def addresses(self) -> list[str]:
        """All addresses on which the processes listen."""
        return [*self.members.values(), self.coordinator]


def build_layout(
    directory: Path, *, host: str, first_port: int, nodes: int, repository: str, name: str = ""
) -> ClusterLayout:
    """Return the layout for a new cluster. The coordinator uses `first_port`, and the nodes use the following ports.

    Raises:
        InvalidConfiguration: `host` is malformed. An IPv6 address needs no brackets.
    """

    def build_address(port: int) -> str:
        return parse_address("--host", join_address(host.strip("[]"), port))

    return ClusterLayout(
        cluster_name=name or f"local-{secrets.token_hex(4)}",
        members={node_id: build_address(first_port + node_id) for node_id in range(1, nodes + 1)},
        coordinator=build_address(first_port),
        repository=repository or str(directory / "repository"),
    )


def read_layout(directory: Path) -> ClusterLayout | None:
    """Read the `cluster.json` in a directory. Return None if the directory is missing or empty.

    Raises:
        DataDirectoryTooOld: an older version wrote the directory.
        DirectoryNotEmpty: the directory contains other files, but no cluster.
        FileUnusable: `cluster.json` is unreadable or damaged, or a restore into the directory has not finished.
    """
    file = directory / CLUSTER_FILE
    try:
        layout = msgspec.json.decode(file.read_bytes(), type=ClusterLayout)
        # Called only to validate the addresses.
        split_addresses(layout.addresses)
    except FileNotFoundError:
        if (directory / RESTORE_MARKER).exists():
            detail = "the restore into it is not complete. If it is no longer running, repeat `quiesce restore`"
            raise FileUnusable(file=directory, detail=detail) from None
        if directory.is_dir() and any(entry.name not in _LEFTOVER_FILES for entry in directory.iterdir()):
            raise DirectoryNotEmpty(path=directory) from None
        return None
    except OSError as error:
        raise FileUnusable(file=file, detail=error.strerror or error) from None
    except (msgspec.DecodeError, QuiesceError) as error:
        # The file may come from an older version. In that case, reading a node's identity raises a more helpful error.
        read_identity(directory / "node-1")
        raise FileUnusable(file=file, detail=f"it does not describe a cluster: {error}") from None
    return layout


def write_layout(directory: Path, layout: ClusterLayout) -> None:
    """Write `cluster.json` atomically, so that after a crash the directory contains a complete cluster or none."""
    write_durably(directory / CLUSTER_FILE, msgspec.json.format(msgspec.json.encode(layout), indent=2) + b"\n")


@contextmanager
def lock_cluster_directory(directory: Path) -> Iterator[None]:
    """Lock a cluster directory for the duration of the block. The lock is released even if the process is killed.

    Raises:
        DirectoryInUse: another process holds the lock.
        FileUnusable: the directory cannot be created or written.
    """
    try:
        make_directories(directory)
        descriptor = lock_directory(directory, LOCK_FILE)
    except OSError as error:
        raise FileUnusable(file=directory, detail=error.strerror or error) from None
    try:
        yield
    finally:
        os.close(descriptor)
