"""The files of an incoming checkpoint, which survive interruptions and restarts. Used on the checkpoint thread.

Each file is written as `<directory>/<checkpoint id>/NAME.part`, and renamed to NAME once it is complete, verified and
synced. A crash may tear a `.part` file, but the file's checksum detects that, and only that file is transferred again.
The disk may also damage a complete file while the node is down, so the files from before a restart are verified again.
The accepted offer is stored as `<directory>.offer`.
"""

import re
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from google.protobuf.message import DecodeError

from quiesce.errors import DamagedStore, InvalidRequest
from quiesce.internal.v1.peer_pb2 import ReceivedState, StateChunk, StateOffer
from quiesce_core.base.durable_files import write_durably
from quiesce_node.raft.checkpoint_sender import compute_file_crc, list_files, sum_file_sizes
from quiesce_node.raft.disk import Disk, call_with_disk_errors
from quiesce_node.raft.options import VerifyFile

_PART_SUFFIX = ".part"
_CHECKPOINT_ID = re.compile(r"[0-9a-f]{32}")
# Sync after this many bytes. A larger sync would delay the log, which is on the same disk.
_SYNC_BYTES = 8 << 20
# Raises DiskFull unless the given number of additional bytes fits on the disk.
CheckFreeSpace = Callable[[int], None]


class CheckpointStagingArea:
    """The directory in which incoming checkpoints are assembled, one at a time. Used on the checkpoint thread.

    Every method may raise DiskFailed. Then the received files cannot be trusted, and the caller must remove them
    (`clear`).
    """

    def __init__(self, directory: Path, disk: Disk, check_free_space: CheckFreeSpace, verify_file: VerifyFile) -> None:
        self._directory = directory
        self._offer_path = directory.with_suffix(".offer")
        self._disk = disk
        self._check_free_space = check_free_space
        self._verify_file = verify_file
        # The complete files that an earlier process received, and that this process has not verified.
        self._earlier_files: list[Path] = []

    def load_offer(self) -> tuple[StateOffer, int] | None:
        """Return the offer that was accepted before a restart, and the bytes received. Otherwise delete all files."""
        try:
            offer = StateOffer.FromString(self._offer_path.read_bytes())
            directory = self._get_checkpoint_path(offer.checkpoint_id)
            self._earlier_files = [path for name, path in list_files(directory) if not name.endswith(_PART_SUFFIX)]
            return offer, sum_file_sizes(directory)
        except OSError, DecodeError, InvalidRequest:
            self.clear()
            return None

    def prepare_for_offer(self, offer: StateOffer) -> tuple[ReceivedState, int]:
        """Store an offer, and delete the files of other checkpoints. Return the parts already received, and their size.

        Raises:
            InvalidRequest: the checkpoint id is malformed.
            DiskFull: there is not enough free space for the rest.
        """
        directory = self._get_checkpoint_path(offer.checkpoint_id)
        self._remove_other_checkpoints(directory)
        received = self._scan_received_files(directory)
        received_bytes = sum_file_sizes(directory)
        self._check_free_space(offer.total_bytes - received_bytes)
        write_durably(self._offer_path, offer.SerializeToString())
        return received, received_bytes

    def open_writer(self, checkpoint_id: str, size_bytes: int) -> CheckpointWriter:
        """Return a writer for the missing parts of a checkpoint that was offered.

        Raises:
            InvalidRequest: the checkpoint id is malformed.
        """
        return CheckpointWriter(
            self._get_checkpoint_path(checkpoint_id), size_bytes, self._disk, self._check_free_space, self._verify_file
        )

    def verify_earlier_files(self) -> None:
        """Verify the files that were received before a restart, and delete the damaged ones.

        This may take longer than a sender waits for the answer to an offer, so call it just before the installation.

        Raises:
            InvalidRequest: a file was damaged, so the checkpoint is incomplete.
        """
        damaged_names = []
        while self._earlier_files:
            path = self._earlier_files.pop()
            try:
                self._verify_file(path, path.name)
            except DamagedStore:
                self._disk.remove(path)
                damaged_names.append(path.name)
        if damaged_names:
            raise InvalidRequest(
                detail=f"{len(damaged_names)} of the files from before a restart were damaged, such as "
                f"{damaged_names[0]}, and will be transferred again"
            )

    def clear(self) -> None:
        """Delete the offer and all received files."""
        with suppress(OSError):
            self._offer_path.unlink()
        self.remove_files()

    def remove_files(self) -> None:
        """Delete all received files, but keep the offer."""
        self._earlier_files.clear()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _get_checkpoint_path(self, checkpoint_id: str) -> Path:
        if not _CHECKPOINT_ID.fullmatch(checkpoint_id):
            raise InvalidRequest(detail=f"`{checkpoint_id}` is not a valid checkpoint id")
        return self._directory / checkpoint_id

    def _remove_other_checkpoints(self, directory: Path) -> None:
        self._earlier_files = [path for path in self._earlier_files if path.is_relative_to(directory)]
        if self._directory.exists():
            for entry in self._directory.iterdir():
                if entry != directory:
                    shutil.rmtree(entry, ignore_errors=True)

    def _scan_received_files(self, directory: Path) -> ReceivedState:
        """List the complete files, and one partial file to resume. Any other partial files are deleted."""
        received = ReceivedState()
        for name, path in list_files(directory):
            if not name.endswith(_PART_SUFFIX):
                received.files.append(name)
            elif not received.file_name:
                received.file_name = name.removesuffix(_PART_SUFFIX)
                received.offset = path.stat().st_size
            else:
                self._disk.remove(path)
        return received


class CheckpointWriter:
    """Writes the files of a checkpoint as their chunks arrive.

    Raises:
        InvalidRequest: the chunks are damaged, out of order, or have the wrong total size. Complete files are kept.
        DiskFull: there is not enough free space.
        DiskFailed: a disk operation failed.
    """

    def __init__(
        self, directory: Path, size_bytes: int, disk: Disk, check_free_space: CheckFreeSpace, verify_file: VerifyFile
    ) -> None:
        self.directory = directory
        self.complete = False
        self._total_bytes = size_bytes
        self._disk = disk
        self._check_free_space = check_free_space
        self._verify_file = verify_file
        self._descriptor: int | None = None
        self._name = ""
        self._offset = 0
        self._unsynced_bytes = 0
        self._crc = 0
        disk.make_directory(directory)

    def write(self, chunk: StateChunk) -> None:
        """Write the next chunk. After the last chunk the whole checkpoint is durable."""
        if chunk.last:
            self._finish_checkpoint()
            return
        if self._descriptor is None:
            self._open_file(chunk.file_name)
        if chunk.file_name != self._name or chunk.offset != self._offset:
            raise InvalidRequest(detail=f"the chunk of {chunk.file_name} at offset {chunk.offset} is out of order")
        assert self._descriptor is not None  # noqa: S101 - opened above
        self._disk.write(self._descriptor, chunk.data, self._part_path)
        self._crc = zlib.crc32(chunk.data, self._crc)
        self._offset += len(chunk.data)
        self._unsynced_bytes += len(chunk.data)
        if chunk.HasField("file_crc32"):
            self._verify_and_close_file(chunk.file_crc32)
        elif self._unsynced_bytes >= _SYNC_BYTES:
            self._sync_file()
            self._check_free_space(0)

    def abort(self) -> None:
        """Close the open file, if any, without deleting it."""
        if self._descriptor is not None:
            self._disk.close(self._descriptor)
            self._descriptor = None

    @property
    def _part_path(self) -> Path:
        return self.directory / (self._name + _PART_SUFFIX)

    def _open_file(self, name: str) -> None:
        """Open the `.part` file for `name`. If an earlier attempt left one, continue at its end."""
        parts = PurePosixPath(name).parts
        if not parts or name.startswith("/") or ".." in parts or name.endswith(_PART_SUFFIX):
            raise InvalidRequest(detail=f"`{name}` is not a valid checkpoint file name")
        if (self.directory / name).exists():
            raise InvalidRequest(detail=f"{name} was already received")

        self._name = name
        self._offset = 0
        self._crc = 0
        self._unsynced_bytes = 0
        part = self._part_path
        self._disk.make_directory(part.parent)
        if part.exists():
            self._offset = call_with_disk_errors("read", part, part.stat).st_size
            self._crc = call_with_disk_errors("read", part, compute_file_crc, part, self._offset)
            self._descriptor = self._disk.open(part)
        else:
            self._descriptor = self._disk.create(part)

    def _sync_file(self) -> None:
        assert self._descriptor is not None  # noqa: S101 - a file is open while its chunks arrive
        self._disk.sync(self._descriptor, self._part_path)
        self._unsynced_bytes = 0

    def _verify_and_close_file(self, crc: int) -> None:
        if damage := self._find_damage(crc):
            # The sender has verified its copy, so the damage arose on the way or on this node.
            self.abort()
            self._disk.remove(self._part_path)
            raise InvalidRequest(detail=f"{self._name} was damaged and will be transferred again: {damage}")
        # This also syncs data that an earlier process wrote to the file.
        self._sync_file()
        self.abort()
        self._disk.rename(self._part_path, self.directory / self._name)

    def _find_damage(self, crc: int) -> str:
        """Return what is wrong with the file that has just been completed, or an empty string."""
        if crc != self._crc:
            return "its checksum differs from the sender's"
        try:
            self._verify_file(self._part_path, self._name)
        except DamagedStore as error:
            return error.fields["detail"]
        return ""

    def _finish_checkpoint(self) -> None:
        files = list_files(self.directory)
        size = sum(path.stat().st_size for _, path in files)
        has_partial_file = self._descriptor is not None or any(name.endswith(_PART_SUFFIX) for name, _ in files)
        if has_partial_file or size != self._total_bytes:
            raise InvalidRequest(detail=f"the checkpoint is incomplete: received {size} of {self._total_bytes} bytes")
        _sync_tree(self.directory, self._disk)
        self._disk.sync_directory(self.directory.parent)
        self.complete = True


def _sync_tree(directory: Path, disk: Disk) -> None:
    for path in directory.rglob("*"):
        if path.is_dir():
            disk.sync_directory(path)
    disk.sync_directory(directory)
