"""Object names and binary encoding of change files and their summaries. See docs/formats/archive.md.

Both kinds of object consist of a JSON header and one LZ4 frame. The header contains the digest of the frame, and is
protected by its own digest. A header can therefore be verified on its own, and its digest identifies the whole object.

The *secrets*, the hashes of users' credentials, follow the frame. An unencrypted repository stores zeros in their
place, so that every copy of a file has the same header and the same size. A secret that the accounts key encrypts is
safe in every copy, so it stays in the frame.
"""

import re
import struct
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated

import lz4.frame
import msgspec
from google.protobuf.message import DecodeError

from quiesce.records.changes import ChangePosition, remove_secret
from quiesce.text import MINUTE_MS
from quiesce.v1.changes_pb2 import AccountChange, Change
from quiesce_core.repository.archive.clocks import ClockJump
from quiesce_core.repository.keys.accounts_key import AccountsKey, read_accounts_key_for_backup, read_accounts_keys
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import MalformedObject, compute_digest, decompress_frame
from quiesce_core.snapshot.manifest import Count, Manifest, Time

FORMAT_VERSION = 1
# The number of files in a group, chosen so that a single request can list them.
GROUP_FILES = 1_000
# A file exceeds this size only to keep the changes of one command together.
FILE_BYTES = 16 << 20
# Readers reject larger objects, and frames that decompress to more.
MAX_FILE_BYTES = 128 << 20
# The minimum interval between regular files that are not full, because requests cost money.
FLUSH_INTERVAL_S = 2.0
# The longest time between two files of an idle cluster.
IDLE_FILE_INTERVAL_S = 120.0
# The archive of a running cluster advances within this time, even in a copy of the repository.
MAX_QUIET_MS = 300_000
_MAX_HEADER_BYTES = 16 << 20
_MAGIC = b"QCF\x01"
# Magic, header length, header digest.
_PREFIX = struct.Struct(">4sI32s")
_PLAIN_ID = re.compile(r"[A-Za-z0-9_-]+")
_ENCODED_ID_PREFIX = "hex."
_FILE_NAME = re.compile(r"([0-9]{12})\.changes")
_GROUP_NAME = re.compile(r"[0-9]{9}")


class ArchivedCheckpoint(msgspec.Struct, frozen=True):
    """The checkpoint of a backup: its log index, its log time, and its timestamp in the sequence of changes."""

    index: Count
    log_time_ms: Count
    time_ms: Time


class ArchivedRestorePoint(msgspec.Struct, frozen=True):
    """A log position that a user has named. `time_ms` is the time that the log had reached there."""

    name: str
    position: ChangePosition
    time_ms: Time
    user: str
    request_id: str


# A change file of version 0.7.0 has one of these among its checkpoints for each restore point. A summary of version
# 0.6.0 has the checkpoints of its files without their restore points. No snapshot has the index 0.
RESTORE_POINT_PLACEHOLDER = ArchivedCheckpoint(index=0, log_time_ms=0, time_ms=0)


class ArchiveSpan(msgspec.Struct, frozen=True, kw_only=True):
    """The positions after `after`, up to and including `until`, with their times in Unix milliseconds.

    No later change has a time before `until_ms`. A non-empty `gap` is the reason why the span's changes are missing.
    """

    after: ChangePosition
    after_ms: Time
    until: ChangePosition
    until_ms: Time
    gap: str = ""
    checkpoints: tuple[ArchivedCheckpoint, ...] = ()
    clock_jumps: tuple[ClockJump, ...] = ()
    # The intervals in which the nodes' and the archiver's clocks disagreed. None in some spans from before 0.6.0.
    skewed_ms: tuple[tuple[Time, Time], ...] | None = None
    # Their positions are at most `until`, but may precede the span.
    restore_points: tuple[ArchivedRestorePoint, ...] = ()

    @property
    def omits_restore_points(self) -> bool:
        """Whether this span is from a summary that lacks the restore points of its files."""
        return self.checkpoints.count(RESTORE_POINT_PLACEHOLDER) > len(self.restore_points)

    def find_checkpoint(self, snapshot: Manifest) -> ArchivedCheckpoint | None:
        """Return a snapshot's checkpoint, or None. It proves that the snapshot and this span come from the same log."""
        key = snapshot.log_position.index, snapshot.checkpoint_log_time_ms
        return next((entry for entry in self.checkpoints if (entry.index, entry.log_time_ms) == key), None)


class ObjectHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The header fields that change files and summaries share. `digest` is not stored in the header, but covers it."""

    format: int
    timeline_id: str = msgspec.field(name="cluster_id")
    # The file number or, in a summary, the group number.
    number: Count
    # The digest of the change file before this file or group. Empty if there is none, or if it was unreadable.
    previous: str
    # The number of changes in each minute that has any, by Unix minute.
    changes_by_minute: dict[Count, Count]
    frame_digest: str
    frame_bytes: Annotated[int, msgspec.Meta(ge=0, le=MAX_FILE_BYTES)]
    raw_bytes: Annotated[int, msgspec.Meta(ge=0, le=MAX_FILE_BYTES)]
    secrets_digest: str = ""
    secrets_bytes: Annotated[int, msgspec.Meta(ge=0, le=MAX_FILE_BYTES)] = 0
    digest: str = ""


class ChangeFileHeader(ObjectHeader, frozen=True, kw_only=True):
    """The header of a change file. `written_ms` is on the archiver's clock, in Unix milliseconds."""

    span: ArchiveSpan
    written_ms: Time
    # The positions at which the cluster was demoted.
    demotions: tuple[ChangePosition, ...] = ()
    # Whether the span begins with the promotion of the cluster.
    promoted: bool = False


class SummaryHeader(ObjectHeader, frozen=True, kw_only=True):
    """The header of a group's summary."""

    # The spans of its files, joined if no gap is between them.
    spans: list[ArchiveSpan]
    # The digest of its last file.
    last: str
    # The total size of its files.
    group_bytes: Count


@dataclass(frozen=True, slots=True)
class ChangeFile:
    """A change file whose digests have been verified. `data` is the whole object."""

    header: ChangeFileHeader
    data: bytes

    def decode_messages(self) -> list[bytes]:
        """Return the encoded changes. Raises MalformedObject."""
        return decode_frame(self.header, self.data, list[bytes])

    def decode_secrets(self) -> list[bytes]:
        """Return one secret per account change, or an empty list if they were erased. Raises MalformedObject."""
        _, secrets = _split_content(self.header, self.data)
        return _decode_content(secrets, list[bytes]) if any(secrets) else []

    def erase_secrets(self) -> ChangeFile:
        """Return this file with zeros in place of its secrets."""
        length = self.header.secrets_bytes
        return ChangeFile(self.header, self.data[:-length] + bytes(length)) if length else self


def format_archive_folder(cluster_id: str) -> str:
    """Return the folder name for a cluster. An id from a manifest may contain any character, so it may be encoded."""
    return cluster_id if _PLAIN_ID.fullmatch(cluster_id) else _ENCODED_ID_PREFIX + cluster_id.encode().hex()


def parse_archive_folder(folder: str) -> str | None:
    """Return the cluster id for a folder name, or None if it is not an archive folder."""
    if _PLAIN_ID.fullmatch(folder):
        return folder
    try:
        cluster_id = bytes.fromhex(folder.removeprefix(_ENCODED_ID_PREFIX)).decode()
    except ValueError:
        return None
    return cluster_id if format_archive_folder(cluster_id) == folder else None


def get_group(number: int) -> int:
    """Return the group of a change file."""
    return number // GROUP_FILES


def list_group_numbers(group: int) -> range:
    """Return the numbers of the files of a full group."""
    return range(group * GROUP_FILES, (group + 1) * GROUP_FILES)


def format_group_name(cluster_id: str, group: int) -> str:
    """Return the folder of a group of change files."""
    return f"{storage.CHANGES}/{format_archive_folder(cluster_id)}/{group:09}"


def parse_group_name(folder: str) -> int | None:
    """Return the group number for the last component of a folder name, or None if it is not a group."""
    return int(folder) if _GROUP_NAME.fullmatch(folder) else None


def format_change_file_name(cluster_id: str, number: int) -> str:
    """Return the name of a change file."""
    return f"{format_group_name(cluster_id, get_group(number))}/{number:012}.changes"


def parse_change_file_name(name: str) -> tuple[str, int] | None:
    """Return `(cluster id, file number)` for an object name, or None if it is not a change file."""
    parts = name.split("/")
    if len(parts) != 4 or not (match := _FILE_NAME.fullmatch(parts[3])):
        return None
    cluster_id = parse_archive_folder(parts[1])
    number = int(match[1])
    return (cluster_id, number) if cluster_id and name == format_change_file_name(cluster_id, number) else None


def format_summary_name(cluster_id: str, group: int) -> str:
    """Return the object name of a group's summary."""
    return f"{storage.SUMMARIES}/{format_archive_folder(cluster_id)}/{group:09}.summary"


def parse_summary_group(name: str) -> int | None:
    """Return the group number for an object name, or None if it is not a summary."""
    if not name.endswith(".summary"):
        return None
    return parse_group_name(name.rpartition("/")[2].removesuffix(".summary"))


def count_changes_by_minute(changes: Sequence[Change]) -> dict[int, int]:
    """Return the number of changes in each Unix minute that has any."""
    return dict(Counter(change.time_ms // MINUTE_MS for change in changes))


def separate_secrets(
    changes: Sequence[Change], messages: Sequence[bytes], *, is_repository_encrypted: bool
) -> tuple[list[bytes], list[bytes]]:
    """Split serialized changes into messages without plaintext secrets, and the secrets that follow the frame.

    `messages` must match `changes`.
    """
    content = list(messages)
    indexes = [index for index, change in enumerate(changes) if change.HasField("account")]
    key = read_accounts_key_for_backup() if indexes and not is_repository_encrypted else None
    for index in indexes:
        content[index] = remove_secret(content[index]) if key is None else _encrypt_secret(content[index], key)
    secrets = [changes[index].account.secret for index in indexes] if key is None else []
    return content, secrets


def _encrypt_secret(message: bytes, key: AccountsKey) -> bytes:
    change = Change.FromString(message)
    if change.account.secret:
        change.account.secret = key.encrypt(_format_secret_name(change.account), change.account.secret)
    return change.SerializeToString(deterministic=True)


def decrypt_secret(stored: AccountChange) -> bytes:
    """Return the secret of a change from a frame. It is empty if it is absent or forged, or if its key is missing."""
    keys = read_accounts_keys() if stored.secret else []
    secrets = (key.decrypt(_format_secret_name(stored), stored.secret) for key in keys)
    return next(filter(None, secrets), b"")


def _format_secret_name(change: AccountChange) -> str:
    return f"users/{change.name}"


def encode_object[Header: ObjectHeader](
    header_type: type[Header], content: object, secrets: Sequence[bytes] = (), /, *, timeline_id: str, **fields: object
) -> tuple[Header, bytes]:
    """Encode a change file or a summary, and return its header and its bytes.

    `fields` are the remaining header fields, except the digests and sizes, which are computed here. The result is
    decoded again as a check.

    Raises:
        MalformedObject: readers would reject the object.
    """
    raw = msgspec.msgpack.encode(content)
    frame: bytes = lz4.frame.compress(raw)
    encoded_secrets = msgspec.msgpack.encode(secrets) if any(secrets) else b""
    if encoded_secrets:
        fields |= {"secrets_digest": compute_digest(encoded_secrets).hex(), "secrets_bytes": len(encoded_secrets)}
    header_json = msgspec.json.encode(
        {
            "format": FORMAT_VERSION,
            "cluster_id": timeline_id,
            **fields,
            "frame_digest": compute_digest(frame).hex(),
            "frame_bytes": len(frame),
            "raw_bytes": len(raw),
        }
    )
    data = _PREFIX.pack(_MAGIC, len(header_json), compute_digest(header_json)) + header_json + frame + encoded_secrets
    return decode_object(header_type, data), data


def measure_header(start: bytes) -> int:
    """Return how many bytes `decode_header` needs, given the first bytes of an object. Raises MalformedObject."""
    if len(start) < _PREFIX.size:
        raise MalformedObject(f"it is truncated after {len(start)} bytes")
    magic, length, _ = _PREFIX.unpack_from(start)
    if magic != _MAGIC or length > _MAX_HEADER_BYTES:
        raise MalformedObject("it does not start with an archive file header")
    return _PREFIX.size + int(length)


def decode_header[Header: ObjectHeader](header_type: type[Header], start: bytes, size: int | None = None) -> Header:
    """Decode and verify the header in the first bytes of an object. `size` is the object's total size, if known.

    Raises:
        MalformedObject: the header was modified or has an unknown format, or the object has the wrong size.
    """
    end = measure_header(start)
    header_json = start[_PREFIX.size : end]
    _, _, digest = _PREFIX.unpack_from(start)
    if compute_digest(header_json) != digest:
        raise MalformedObject("its header is truncated or does not match its digest")
    try:
        header = msgspec.json.decode(header_json, type=header_type)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise MalformedObject(f"its header is not valid: {error}") from error
    if header.format != FORMAT_VERSION:
        raise MalformedObject(f"format {header.format} is not supported; this version supports {FORMAT_VERSION}")
    expected_size = end + header.frame_bytes + header.secrets_bytes
    if size is not None and size != expected_size:
        raise MalformedObject(f"it is {size} bytes long, not {expected_size}")
    return msgspec.structs.replace(header, digest=digest.hex())


def decode_object[Header: ObjectHeader](header_type: type[Header], data: bytes) -> Header:
    """Verify a complete object, and return its header. Raises MalformedObject if any byte was modified."""
    header = decode_header(header_type, data, len(data))
    frame, secrets = _split_content(header, data)
    if compute_digest(frame).hex() != header.frame_digest:
        raise MalformedObject("its changes do not match their digest")
    if any(secrets) and compute_digest(secrets).hex() != header.secrets_digest:
        raise MalformedObject("its user account changes do not match their digest")
    return header


def _split_content(header: ObjectHeader, data: bytes) -> tuple[bytes, bytes]:
    """Return the frame and the secrets of a whole object."""
    frame_end = len(data) - header.secrets_bytes
    return data[frame_end - header.frame_bytes : frame_end], data[frame_end:]


def decode_frame[Content](header: ObjectHeader, data: bytes, content_type: type[Content]) -> Content:
    """Return the content of an object that `decode_object` has checked. Raises MalformedObject."""
    frame, _ = _split_content(header, data)
    raw, _ = decompress_frame(frame, header.raw_bytes)
    return _decode_content(raw, content_type)


def _decode_content[Content](raw: bytes, content_type: type[Content]) -> Content:
    try:
        return msgspec.msgpack.decode(raw, type=content_type)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise MalformedObject(f"its content is not valid: {error}") from error


def decode_changes(messages: Sequence[bytes]) -> Iterator[Change]:
    """Yield the changes in encoded messages. Raises MalformedObject."""
    try:
        yield from map(Change.FromString, messages)
    except DecodeError as error:
        raise MalformedObject(f"a change is not valid: {error}") from error
