"""The archive: a cluster's committed changes, stored as numbered change files in a repository.

It is the counterpart of PostgreSQL's WAL archive. The coordinator's archiver appends to it, and restores, recoveries
and standbys read it. Reading needs no running cluster.

The files form a hash chain: each starts at the position where the previous file ends, and contains that file's digest.
Competing writers are fenced by the file name, because only one of them can create the next number. Files are never
modified or merged. See docs/formats/archive.md.

coverage.py computes what an archive covers, search.py finds statements and records in it, and
maintenance/archive_upkeep.py repairs, copies and prunes it.
"""

import contextlib
import shlex
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from operator import attrgetter

import msgspec

from quiesce.caching import cache_once
from quiesce.errors import (
    ArchiveAdvanced,
    ArchiveDamaged,
    ArchiveGap,
    ChangesDoNotFit,
    ChangesNotArchived,
    DamagedObject,
    ObjectArchived,
    QuiesceError,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms, format_time
from quiesce.v1.changes_pb2 import Change
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive_format import (
    ArchivedCheckpoint,
    ArchivedRestorePoint,
    ArchiveSpan,
    ChangeFile,
    ChangeFileHeader,
    ObjectHeader,
)
from quiesce_core.repository.archive.clocks import ClockJump
from quiesce_core.repository.repository import Repository, list_format_and_key_objects
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.request_pool import run_ahead
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_core.snapshot.manifest import Count, Manifest, Time

# The size of the first read for a header. Nearly all headers are shorter.
_HEADER_GUESS_BYTES = 2 << 10
# After a longer pause, a writer checks the end again, because retention may have freed the next name in the meantime.
_MAX_WRITER_PAUSE_MS = 600_000
# Enough for the groups that have no summary yet.
_MAX_CACHED_HEADERS = 5_000
# (repository location, key slot in use) for each repository whose key objects this process has locked.
_LOCKED_KEY_SLOTS: set[tuple[str, str]] = set()
_get_position = attrgetter("position")
_get_index_and_number = attrgetter("index", "number")


class ArchiveEnd(msgspec.Struct, frozen=True):
    """The last file of an archive. The archive reaches `position`, and no later change has a time before `time_ms`.

    `written_ms` is from the archiver's clock. Both times are Unix milliseconds. If the last file is damaged and its
    end was not recorded, `digest` is empty, and the position and times come from the last intact file.
    """

    number: Count
    position: ChangePosition
    time_ms: Time
    written_ms: Time
    digest: str

    @classmethod
    def from_header(cls, header: ChangeFileHeader) -> ArchiveEnd:
        """Return the end of an archive whose last file has this header."""
        return cls(header.number, header.span.until, header.span.until_ms, header.written_ms, header.digest)


def list_archived_timelines(repository: Repository) -> list[str]:
    """Return the ids of the timelines that may have change files in a repository."""
    folders = {name for top in (storage.CHANGES, storage.ARCHIVE_ENDS) for name in repository.objects.list_folders(top)}
    return sorted(filter(None, map(archive_format.parse_archive_folder, folders)))


class Archive:
    """The change files of one timeline in one repository. This class is thread-safe.

    A reader should first pin its base snapshot with `pin_while_reading`, so that retention keeps all later files.
    Reuse an instance where possible, because it caches headers. Every method may raise RepositoryUnusable, and
    writing methods may also raise RepositoryFull.

    `clock` returns Unix milliseconds. `on_read` is called before each file is read, from any thread, and may raise an
    error to abort a search.
    """

    def __init__(
        self,
        repository: Repository,
        timeline_id: str,
        clock: Callable[[], int] = clock_ms,
        *,
        on_read: Callable[[], object] = lambda: None,
    ) -> None:
        """Create a handle for a timeline's change files, without any I/O.

        `clock` returns Unix milliseconds. `on_read` is called before each file is read, and may raise to cancel.
        """
        self.repository = repository
        self.timeline_id = timeline_id
        self.folder = archive_format.format_archive_folder(timeline_id)
        self._clock = clock
        self._on_read = on_read
        # The number of the last change file to which this instance applied the object lock.
        self._locked_number = -1
        # The object name of the last end marker that this instance wrote, so that the next one can replace it.
        self._end_marker = ""
        # The writer sets this if the nodes' clocks are behind its own. The timestamps alone cannot show that, because
        # changes that are archived late look the same.
        self.are_nodes_behind = False
        # Called with the header of each file that this instance stores.
        self.on_stored: Callable[[ChangeFileHeader], object] = lambda _: None
        # The header cache, keyed by object name and size.
        self.headers: dict[tuple[str, int], archive_format.ObjectHeader] = {}

    def open_other(self, timeline_id: str) -> Archive:
        """Return the archive of another timeline in this repository, with the same clock and `on_read`."""
        return Archive(self.repository, timeline_id, self._clock, on_read=self._on_read)

    # --- writing

    def start(self, position: ChangePosition, time_ms: int) -> ArchiveEnd:
        """Create the archive with an empty first file. It will cover the changes after `position` (at `time_ms`).

        Raises:
            ArchiveAdvanced: the archive already exists. Continue from `read_end`.
        """
        if self.read_end() is not None:
            raise ArchiveAdvanced(repository=self.repository.location, number=0)
        number = archive_format.list_group_numbers(self.read_first_group()).start
        self._delete_summaries_from(number)
        origin = ArchiveEnd(number=number - 1, position=position, time_ms=time_ms, written_ms=0, digest="")
        return self._write_file(origin, position, time_ms)

    def append(
        self,
        end: ArchiveEnd,
        changes: Sequence[Change],
        until: ChangePosition,
        time_ms: int,
        restore_points: Sequence[ArchivedRestorePoint] = (),
    ) -> ArchiveEnd:
        """Archive all changes after `end` up to `until`, and return the new end once they are durable and locked.

        The caller guarantees that no later change has a time before `time_ms`. If `changes` is empty, the file just
        records that time has passed. After an error, some of the changes may have been stored, and repeating the call
        then raises ArchiveAdvanced. The positions of `restore_points` must not be after `until`.

        Raises:
            ArchiveAdvanced: another writer appended first. Continue from `read_end`.
        """
        # Plain tuples save CPU time, which the archiver shares with the writes that it archives.
        positions = list(map(_get_index_and_number, map(_get_position, changes)))
        if positions != sorted(positions) or (positions and not end.position < positions[0] <= positions[-1] <= until):
            raise ValueError(f"the changes are not in order after {end.position}, up to {until}")
        self._check_end_and_take_over(end)
        if changes or restore_points:
            self.reload_and_lock_keys()

        # Split into files of at most FILE_BYTES, but never between two changes at the same position.
        messages = list(map(Change.SerializeToString, changes))
        first = 0
        size = 0
        for index, change_bytes in enumerate(map(len, messages)):
            if size and size + change_bytes > archive_format.FILE_BYTES and positions[index - 1] < positions[index]:
                last = ChangePosition(*positions[index - 1])
                last_ms = changes[index - 1].time_ms
                end = self._write_file(end, last, last_ms, changes[first:index], messages[first:index])
                first = index
                size = 0
            size += change_bytes
        return self._write_file(end, until, time_ms, changes[first:], messages[first:], restore_points)

    def append_gap(self, end: ArchiveEnd, until: ChangePosition, time_ms: int, reason: str) -> ArchiveEnd:
        """Record that the changes after `end`, up to `until`, are lost. `time_ms` is the time of `until`, or later.

        Raises:
            ArchiveAdvanced: another writer appended first. Continue from `read_end`.
        """
        self._check_end_and_take_over(end)
        return self._write_file(end, until, time_ms, gap=reason or "the reason is unknown")

    def reload_and_lock_keys(self) -> None:
        """Reload and lock the keys before changes are written. A master key that was rotated out may be compromised."""
        repository = self.repository
        repository.reload_rotated_keys()
        if repository.encrypted is None or repository.locking is None:
            return
        # The next snapshot also locks the keys, but the change files written until then already depend on them.
        slot = (repository.location, repository.encrypted.keyring.slot)
        if slot not in _LOCKED_KEY_SLOTS:
            for name in list_format_and_key_objects(repository):
                repository.lock_object(name)
            _LOCKED_KEY_SLOTS.add(slot)

    def _check_end_and_take_over(self, end: ArchiveEnd) -> None:
        """Check that `end` is not stale, and clean up if another writer wrote the last file."""
        was_paused = abs(self._clock() - end.written_ms) > _MAX_WRITER_PAUSE_MS
        if was_paused and (self.find_last_number() or 0) > end.number:
            raise ArchiveAdvanced(repository=self.repository.location, number=end.number + 1)
        if self._locked_number != end.number:
            # The previous writer may have crashed before it locked its last file.
            if self.has_file(end.number):
                self.lock_file(end.number)
            self._delete_summaries_from(end.number + 1)

    def _delete_summaries_from(self, number: int) -> None:
        """Delete stale summaries. If new files reuse the numbers of lost files, these summaries would hide the gap."""
        for group in self.list_summarized_groups(archive_format.get_group(number)):
            self.repository.objects.delete(archive_format.format_summary_name(self.timeline_id, group))

    def _write_file(
        self,
        end: ArchiveEnd,
        until: ChangePosition,
        time_ms: int,
        changes: Sequence[Change] = (),
        messages: Sequence[bytes] = (),
        restore_points: Sequence[ArchivedRestorePoint] = (),
        gap: str = "",
    ) -> ArchiveEnd:
        """Write the file that follows `end` and reaches `until`, and return the new end of the archive.

        `messages` are the serialized `changes`. A non-empty `gap` is the reason why this file's changes were lost.

        Raises:
            ArchiveAdvanced: another writer already created a file with this number.
        """
        if until < end.position:
            raise ValueError(f"the archive cannot go back from {end.position} to {until}")
        until_ms = max(end.time_ms, time_ms, changes[-1].time_ms if changes else 0)
        written_ms = self._clock()

        # Events (checkpoints, clock jumps, demotions and promotions) are stored in the header, not among the changes.
        events = [change for change in changes if change.HasField("event")]
        if events:
            messages = [data for change, data in zip(changes, messages, strict=True) if not change.HasField("event")]
            changes = [change for change in changes if not change.HasField("event")]
        # If the nodes' clocks disagree with ours in either direction, flag this file's timestamps as unreliable.
        is_skewed = self.are_nodes_behind or until_ms - written_ms > CLOCK_TOLERANCE_MS
        span = ArchiveSpan(
            after=end.position,
            after_ms=end.time_ms,
            until=until,
            until_ms=until_ms,
            gap=gap,
            checkpoints=_extract_checkpoints(events),
            clock_jumps=_extract_clock_jumps(events),
            skewed_ms=((end.time_ms, until_ms),) if is_skewed else (),
            restore_points=tuple(restore_points),
        )

        is_encrypted = self.repository.encrypted is not None
        content, secrets = archive_format.separate_secrets(changes, messages, is_repository_encrypted=is_encrypted)
        header, data = archive_format.encode_object(
            ChangeFileHeader,
            content,
            secrets,
            timeline_id=self.timeline_id,
            number=end.number + 1,
            previous=end.digest,
            span=span,
            written_ms=written_ms,
            changes_by_minute=archive_format.count_changes_by_minute(changes),
            **_extract_role_fields(events),
        )
        if not self.put_file(ChangeFile(header, data)):
            raise ArchiveAdvanced(repository=self.repository.location, number=header.number)
        new_end = ArchiveEnd.from_header(header)
        self.record_end(new_end)
        return new_end

    def record_end(self, end: ArchiveEnd) -> None:
        """Write an end marker. Without one, an archive that lost its last files would look complete."""
        ends = self.open_end_markers(archive_format.get_group(end.number))
        previous_name = self._end_marker
        self._end_marker = ends.add(f"{end.number:012}", end)
        # In a locked bucket, deleting frees no space. Leftover markers are deleted together with their group.
        if previous_name and self.repository.locking is None:
            ends.remove(previous_name)

    def put_file(self, file: ChangeFile) -> bool:
        """Store and lock a file. If its number is already taken, change nothing and return False."""
        name = self.format_name(file.header.number)
        if not self.repository.objects.put_if_absent(name, self._adapt_file(file).data):
            return False
        self._remember_header(name, len(file.data), file.header)
        self.lock_file(file.header.number)
        self.on_stored(file.header)
        return True

    def replace_file(self, file: ChangeFile) -> None:
        """Store and lock a file in place of a damaged or missing one."""
        self.repository.objects.replace(self.format_name(file.header.number), self._adapt_file(file).data)
        self.lock_file(file.header.number)

    def _adapt_file(self, file: ChangeFile) -> ChangeFile:
        """Erase a file's secrets if this repository is unencrypted. All reads and writes go through this method.

        Reads need it because anyone with write access to an unencrypted repository can forge its files. A copy or a
        repair must not carry a forged administrator into an encrypted repository.
        """
        return file if self.repository.encrypted else file.erase_secrets()

    def lock_file(self, number: int) -> None:
        """Lock a file, if the repository uses object lock."""
        self.repository.lock_object(self.format_name(number))
        self._locked_number = number

    # --- which files exist

    def format_name(self, number: int) -> str:
        """Return the name of a change file."""
        return archive_format.format_change_file_name(self.timeline_id, number)

    def has_file(self, number: int) -> bool:
        """Return whether a change file exists, even if it is damaged."""
        try:
            self.repository.objects.get_size(self.format_name(number))
        except FileNotFoundError:
            return False
        return True

    def open_end_markers(self, group: int) -> markers.MarkerStore[ArchiveEnd]:
        """Open the markers that `record_end` wrote for the files of a group."""
        return markers.MarkerStore(
            self.repository.objects, ArchiveEnd, f"{storage.ARCHIVE_ENDS}/{self.folder}/{group:09}"
        )

    def read_recorded_end(self, first_group: int) -> ArchiveEnd | None:
        """Return the newest readable end marker, or None. The file that it describes may be lost."""
        for group in reversed(self.list_groups(first_group, storage.ARCHIVE_ENDS)):
            ends = self.open_end_markers(group)
            for name, _ in sorted(ends.list_names(), reverse=True):
                with contextlib.suppress(DamagedObject):
                    if (end := ends.read(name)) is not None:
                        return end
        return None

    def read_first_group(self) -> int:
        """Return the first group of the archive. Retention has deleted all earlier groups, or is deleting them."""
        starts = markers.open_archive_starts(self.repository.objects, self.folder)
        first_group = 0
        for name, _ in starts.list_names():
            # If the marker is damaged, the files that retention has deleted are reported as missing.
            with contextlib.suppress(DamagedObject):
                if (start := starts.read(name)) is not None:
                    first_group = max(first_group, start.group)
        return first_group

    def list_groups(self, first_group: int = 0, top_folder: str = storage.CHANGES) -> list[int]:
        """Return the groups that may have files, in order."""
        folders = self.repository.objects.list_folders(f"{top_folder}/{self.folder}")
        groups = map(archive_format.parse_group_name, folders)
        return sorted(group for group in groups if group is not None and group >= first_group)

    def list_summarized_groups(self, first_group: int) -> list[int]:
        """Return the groups that have a summary, in order. This also reveals lost groups at the end of the archive."""
        infos = self.repository.objects.list_objects(f"{storage.SUMMARIES}/{self.folder}")
        groups = (archive_format.parse_summary_group(info.name) for info in infos)
        return sorted(group for group in groups if group is not None and group >= first_group)

    def list_files(self, group: int) -> dict[int, int]:
        """Map the number of each file in a group to its size in bytes, in ascending order."""
        return {number: info.size for number, info in self.list_file_objects(group).items()}

    def list_file_objects(self, group: int) -> dict[int, storage.ObjectInfo]:
        """Map the number of each file in a group to its listing entry, in ascending order."""
        infos = self.repository.objects.list_objects(archive_format.format_group_name(self.timeline_id, group))
        infos_by_number = {}
        for info in infos:
            if (parsed := archive_format.parse_change_file_name(info.name)) is not None:
                _, number = parsed
                infos_by_number[number] = info
        return dict(sorted(infos_by_number.items()))

    def list_range(self, numbers: range) -> Iterator[tuple[int, int]]:
        """Yield `(number, size)` for each existing file in a range, which may be huge if an end marker was forged."""
        for group in self.list_groups(archive_format.get_group(numbers.start)):
            if group <= archive_format.get_group(numbers.stop - 1):
                yield from ((number, size) for number, size in self.list_files(group).items() if number in numbers)

    def iter_numbers_backwards(self) -> Iterator[int]:
        """Yield the numbers of the existing files in descending order."""
        for group in reversed(self.list_groups(self.read_first_group())):
            yield from reversed(self.list_files(group))

    def find_last_number(self) -> int | None:
        """Return the number of the last file, or None if there are no files."""
        return next(self.iter_numbers_backwards(), None)

    def read_end(self) -> ArchiveEnd | None:
        """Return the point from which a writer must continue, or None if the archive never had any files.

        This is the recorded end marker, unless a newer file exists. Lost and damaged files are included, so that a
        writer never reuses their numbers: a copy of the repository may still contain them.

        Raises:
            DamagedObject: no file is readable.
        """
        newest_damaged_number = 0
        newest_damage = None
        recorded_end = self.read_recorded_end(self.read_first_group())
        for number in self.iter_numbers_backwards():
            if recorded_end and recorded_end.number >= number and newest_damage is None:
                return recorded_end
            try:
                end = ArchiveEnd.from_header(self.read_file(number).header)
            except DamagedObject as damage:
                if newest_damage is None:
                    newest_damaged_number = number
                    newest_damage = damage
                continue
            if newest_damage is None:
                return end
            # Continue at the position of this intact file, but after the numbers of the damaged files. Each file
            # stores its predecessor's digest, which is unknown here and therefore left empty.
            return msgspec.structs.replace(end, number=newest_damaged_number, digest="")

        if newest_damage is not None:
            raise newest_damage
        return recorded_end

    # --- reading objects

    def read_file(self, number: int) -> ChangeFile:
        """Read and verify a change file. Raises DamagedObject if it is missing, modified, or under the wrong name."""
        return self._adapt_file(ChangeFile(*self.read_object(self.format_name(number), number, ChangeFileHeader)))

    def read_object[Header: ObjectHeader](
        self, name: str, number: int, header_type: type[Header]
    ) -> tuple[Header, bytes]:
        """Return the header and all bytes of a change file or a summary. Raises DamagedObject, as `read_file` does."""
        self._on_read()
        with self.report_damage(name):
            data = self._retry_after_rotation(lambda: self.repository.objects.get(name, archive_format.MAX_FILE_BYTES))
            return self._check_identity(archive_format.decode_object(header_type, data), number), data

    def read_header[Header: ObjectHeader](
        self, name: str, number: int, header_type: type[Header], size: int | None = None
    ) -> Header:
        """Read only the header of a change file or a summary.

        If the object's `size` from a listing is given, truncation is detected and the header is cached.

        Raises:
            DamagedObject: the object is missing or under the wrong name, or its header was modified.
        """
        if isinstance(cached := self.headers.get((name, size or 0)), header_type):
            return cached
        with self.report_damage(name):
            objects = self.repository.objects
            start = self._retry_after_rotation(lambda: objects.get_range(name, 0, _HEADER_GUESS_BYTES))
            if (length := archive_format.measure_header(start)) > len(start):
                start = objects.get_range(name, 0, length)
            header = self._check_identity(archive_format.decode_header(header_type, start, size), number)
        if size:
            self._remember_header(name, size, header)
        return header

    def _remember_header(self, name: str, size: int, header: archive_format.ObjectHeader) -> None:
        if len(self.headers) >= _MAX_CACHED_HEADERS:
            self.headers = dict(list(self.headers.items())[_MAX_CACHED_HEADERS // 2 :])
        self.headers[name, size] = header

    def _check_identity[Header: ObjectHeader](self, header: Header, number: int) -> Header:
        if (header.timeline_id, header.number) != (self.timeline_id, number):
            raise MalformedObject(f"its header identifies it as number {header.number} of cluster {header.timeline_id}")
        return header

    def _retry_after_rotation[Result](self, read: Callable[[], Result]) -> Result:
        try:
            return read()
        except DamagedObject:
            # Retry even if this call finds no new keys, because another thread may already have reloaded them.
            self.repository.reload_rotated_keys()
            return read()

    @contextlib.contextmanager
    def report_damage(self, name: str) -> Iterator[None]:
        """Convert a missing-file or malformed-object error in the block to DamagedObject for object `name`."""
        try:
            yield
        except FileNotFoundError:
            raise self.repository.build_damage_error(name, "it is missing") from None
        except MalformedObject as error:
            raise self.repository.build_damage_error(name, error) from error

    def run_for_files[Result](self, read: Callable[[int], Result], numbers: Iterable[int]) -> Generator[Result]:
        """Yield `read(number)` for each number, in order. Threads read ahead, limited by the total file size."""
        list_files = cache_once(1)(self.list_files)
        requests = ((number, list_files(archive_format.get_group(number)).get(number, 0)) for number in numbers)
        return run_ahead(read, requests, self.repository.location)

    # --- reading changes

    def read_changes(
        self,
        after: ChangePosition,
        until: ChangePosition | None = None,
        database_id: int | None = None,
        *,
        with_secrets: bool = False,
    ) -> Generator[Change]:
        """Yield all changes after a position, up to and including `until` (default: the end), in bounded memory.

        Hidden changes are included. `database_id` restricts the result to one database. `with_secrets` fills in
        `AccountChange.secret`, as `decode_with_secrets` does.

        Raises:
            ChangesNotArchived: the archive does not cover the range. This is raised before any change is yielded.
            ArchiveGap: the archive has a gap in the range.
            DamagedObject: a file in the range is missing, was modified, or does not follow the previous file.
        """
        with closing(self.read_files(self.find_files(after, until))) as files:
            for file in files:
                self.refuse_gap(file.header.span)
                changes = self.decode_with_secrets(file) if with_secrets else self.decode_changes(file)
                yield from select_changes(changes, file.header.span, after, until, database_id)

    def has_data_changes(self, after: ChangePosition, until: ChangePosition | None = None) -> bool:
        """Return whether any database changed between two positions. Raises the same errors as `read_changes`."""
        with closing(self.read_changes(after, until)) as changes:
            return not all(change.HasField("account") for change in changes)

    def decode_with_secrets(self, file: ChangeFile) -> Iterator[Change]:
        """Like `decode_changes`, but fill in `AccountChange.secret` unless it was erased or its key is missing."""
        with self.report_damage(self.format_name(file.header.number)):
            secrets = iter(file.decode_secrets())
        for change in self.decode_changes(file):
            if change.HasField("account"):
                # This also overwrites a plaintext secret inside the frame, which can occur only in a forged file.
                change.account.secret = next(secrets, b"") or archive_format.decrypt_secret(change.account)
            yield change

    def check_base(self, snapshot: Manifest) -> None:
        """Raise ChangesDoNotFit if a snapshot and the changes at its position belong to different timelines."""
        if snapshot.checkpoint_log_time_ms:
            index = snapshot.log_position.index
            numbers = self.find_files(ChangePosition(index - 1), ChangePosition(index))
            if not any(self.read_file_header(number).span.find_checkpoint(snapshot) for number in numbers):
                detail = "the archive does not contain its checkpoint, so the snapshot belongs to another timeline"
                raise ChangesDoNotFit(snapshot_id=snapshot.snapshot_id, detail=detail)

    def read_file_header(self, number: int, size: int | None = None) -> ChangeFileHeader:
        """Return the header of a change file, as `read_header` does."""
        return self.read_header(self.format_name(number), number, ChangeFileHeader, size)

    @contextlib.contextmanager
    def explain_damage(self, snapshot: Manifest) -> Iterator[None]:
        """Convert DamagedObject in the block to ArchiveDamaged, with the last position restorable from `snapshot`."""
        try:
            yield
        except ObjectArchived:
            raise
        except DamagedObject as damage:
            position = ChangePosition(snapshot.log_position.index)
            # Follow the files from the snapshot up to the first problem.
            with contextlib.suppress(DamagedObject, ChangesNotArchived, ArchiveGap):
                self.check_base(snapshot)
                first = self.find_files(position, ChangePosition(position.log_index + 1, 0)).start
                for file in self.read_files(range(first, (self.find_last_number() or 0) + 1)):
                    self.refuse_gap(file.header.span)
                    position = file.header.span.until
            command = format_restore_command(self.repository, snapshot, position)
            raise ArchiveDamaged(**damage.fields, position=position, command=command) from damage

    def decode_changes(self, file: ChangeFile) -> Iterator[Change]:
        """Yield all changes of a file. Raises DamagedObject."""
        with self.report_damage(self.format_name(file.header.number)):
            yield from archive_format.decode_changes(file.decode_messages())

    def read_files(self, numbers: range) -> Generator[ChangeFile]:
        """Yield consecutive files, forwards or backwards. Raises DamagedObject for a bad file or a broken chain."""
        neighbour: ChangeFileHeader | None = None
        with closing(self.run_for_files(self.read_unpruned_file, numbers)) as files:
            for file in files:
                if neighbour is not None:
                    self.check_chain(*sorted((neighbour, file.header), key=lambda header: header.number))
                neighbour = file.header
                yield file

    def read_unpruned_file(self, number: int) -> ChangeFile:
        """Like `read_file`, but raise ChangesNotArchived if retention has deleted the file."""
        try:
            return self.read_file(number)
        except DamagedObject:
            # A reader without a pin, such as a search in the history, does not hold back retention.
            if archive_format.get_group(number) >= self.read_first_group():
                raise
        target = f"change file {number}"
        detail = "it was just deleted by retention. Try again"
        raise ChangesNotArchived(repository=self.repository.location, target=target, detail=detail)

    def check_chain(self, earlier: ChangeFileHeader, later: ChangeFileHeader) -> None:
        """Raise DamagedObject unless `later` directly follows `earlier` in the hash chain."""
        if later.previous != earlier.digest or later.span.after != earlier.span.until:
            detail = f"it does not follow file {earlier.number}, so one of the two was replaced"
            raise self.repository.build_damage_error(self.format_name(later.number), detail)

    def refuse_gap(self, span: ArchiveSpan) -> None:
        """Raise ArchiveGap if the span is a gap."""
        if span.gap:
            raise ArchiveGap(
                repository=self.repository.location,
                start=f"{format_time(span.after_ms)} (position {span.after})",
                end=f"{format_time(span.until_ms)} (position {span.until})",
                cause=span.gap,
            )

    def find_files(self, after: ChangePosition, until: ChangePosition | None = None) -> range:
        """Return the numbers of the files with the changes after a position, up to `until` (default: the end).

        Raises:
            ChangesNotArchived: the archive begins after `after`, or ends before `until`.
            DamagedObject: the first or the last of these files is damaged.
        """
        if until is not None and until <= after:
            return range(0)
        search = _FileSearch(self)
        if until is None:
            last = search.find_file(lambda span: span.until >= after, f"position {after}", last=True)
            if last.span.until == after:
                return range(0)
        else:
            last = search.find_file(lambda span: span.until >= until, f"position {until}")
        first = search.find_file(lambda span: span.until > after, f"position {after}")
        if first.span.after > after:
            raise search.explain_absence(first, f"position {after}")
        return range(first.number, last.number + 1)

    def find_position(self, time_ms: int) -> ChangePosition:
        """Convert a time in Unix milliseconds to a log position: the last position before any later change.

        Choosing the last such position ensures that no snapshot taken up to that time lies after the result.

        Raises:
            ChangesNotArchived: the archive begins after that time, or does not extend beyond it.
            ArchiveGap: the time is in a gap.
            DamagedObject: the file that covers the time is damaged.
        """
        search = _FileSearch(self)
        header = search.find_file(lambda span: span.until_ms > time_ms, format_time(time_ms))
        if header.span.after_ms > time_ms:
            raise search.explain_absence(header, format_time(time_ms))
        self.refuse_gap(header.span)
        for change in self.decode_changes(self.read_file(header.number)):
            if change.time_ms > time_ms:
                return ChangePosition.from_message(change.position).previous()
        return header.span.until


def _extract_checkpoints(events: Sequence[Change]) -> tuple[ArchivedCheckpoint, ...]:
    return tuple(
        ArchivedCheckpoint(change.position.index, change.event.checkpoint_log_time_ms, change.time_ms)
        for change in events
        if change.event.checkpoint_log_time_ms
    )


def _extract_clock_jumps(events: Sequence[Change]) -> tuple[ClockJump, ...]:
    return tuple(
        ClockJump(change.event.clock_before_ms, change.event.clock_after_ms, change.event.clock_jumped)
        for change in events
        if change.event.clock_before_ms
    )


def _extract_role_fields(events: Sequence[Change]) -> dict[str, object]:
    """Return the header fields for demotions and a promotion. They are omitted if there were none."""
    fields: dict[str, object] = {}
    demotions = [ChangePosition.from_message(change.position) for change in events if change.event.demoted]
    if demotions:
        fields["demotions"] = demotions
    if any(change.event.promoted for change in events):
        fields["promoted"] = True
    return fields


def format_restore_command(repository: Repository, snapshot: Manifest, position: ChangePosition) -> str:
    """Return a command that restores a position, and is unambiguous even if the repository has several timelines."""
    options = ["--at", str(position), "--repository", repository.location, "--data", "restored"]
    return shlex.join(["quiesce", "restore", snapshot.snapshot_id, *options])


def select_changes(
    changes: Iterator[Change],
    span: ArchiveSpan,
    after: ChangePosition,
    until: ChangePosition | None,
    database_id: int | None,
) -> Iterator[Change]:
    """Filter the changes of a span to the positions after `after` up to `until`, and optionally to one database."""
    last = span.until if until is None else until
    if span.after < after or last < span.until:
        changes = (change for change in changes if after < ChangePosition.from_message(change.position) <= last)
    return changes if database_id is None else (change for change in changes if change.database_id == database_id)


class _FileSearch:
    """A binary search over the headers of change files. It does not use summaries, and skips damaged files."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        first_group = archive.read_first_group()
        self._groups = archive.list_groups(first_group)
        self._list_files = cache_once()(archive.list_files)
        self._read_next_header = cache_once()(self._read_next_header_uncached)
        last_files = next(filter(None, map(self._list_files, reversed(self._groups))), {})
        self._numbers = range(archive_format.list_group_numbers(first_group).start, max(last_files, default=-1) + 1)

    def find_file(
        self, is_reached: Callable[[ArchiveSpan], bool], target: str, *, last: bool = False
    ) -> ChangeFileHeader:
        """Return the header of the first intact file whose span satisfies `is_reached`.

        With `last`, only the last file of the archive is considered. `target` describes the position or time that is
        being searched for, for error messages.

        Raises:
            ChangesNotArchived, DamagedObject: there is no such file.
        """

        def is_past(number: int) -> bool:
            header = self._read_next_header(number)
            return header is None or is_reached(header.span)

        numbers = self._numbers[-1:] if last else self._numbers
        index = bisect_left(numbers, True, key=is_past)
        if index < len(numbers) and (header := self._read_next_header(numbers[index])):
            return header

        if not numbers:
            raise self._build_error(target, "there are no change files for this cluster")
        span = self._archive.read_file_header(numbers[-1]).span
        raise self._build_error(target, f"it ends at {format_time(span.until_ms)} (position {span.until})")

    def explain_absence(self, header: ChangeFileHeader, target: str) -> DamagedObject | QuiesceError:
        """Return the error for a target that lies before the file with this header, but was not found there."""
        if header.number == self._numbers.start:
            span = header.span
            return self._build_error(target, f"it begins at {format_time(span.after_ms)} (position {span.after})")
        try:
            self._archive.check_chain(self._archive.read_file_header(header.number - 1), header)
        except DamagedObject as damage:
            return damage
        return self._build_error(target, "its files changed during the search")

    def _read_next_header_uncached(self, number: int) -> ChangeFileHeader | None:
        """Return the header of this file or, if it is damaged, of the next readable file. None if there is none."""
        with contextlib.suppress(DamagedObject):
            return self._archive.read_file_header(number)
        for group in self._groups[bisect_left(self._groups, archive_format.get_group(number)) :]:
            for later_number in self._list_files(group):
                if number < later_number < self._numbers.stop:
                    with contextlib.suppress(DamagedObject):
                        return self._archive.read_file_header(later_number)
        return None

    def _build_error(self, target: str, detail: str) -> QuiesceError:
        return ChangesNotArchived(repository=self._archive.repository.location, target=target, detail=detail)
