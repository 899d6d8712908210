"""The kinds of files in a data directory, and the ways to damage them."""

import shutil
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from random import Random

from quiesce_node.raft.log import (
    APPEND_RECORD,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    decode_append,
    parse_segment_name,
)
from quiesce_node.raft.segment_parser import parse_segment


class Target(StrEnum):
    TABLE = "table"
    OLD_WAL = "older WAL"
    LAST_WAL = "last WAL"
    MANIFEST = "MANIFEST"
    CURRENT = "CURRENT"
    OTHER_STORE_FILE = "other store file"
    OLD_SEGMENT = "older log segment"
    LAST_SEGMENT = "last log segment"
    IDENTITY = "identity.json"
    OTHER_FILE = "other file"
    STORE_DIRECTORY = "store directory"
    LOG_DIRECTORY = "log directory"
    DATA_DIRECTORY = "data directory"


class Damage(StrEnum):
    FLIPPED = "flipped bits"
    ZEROED = "zeroed block"
    TRUNCATED = "truncated"
    # A lost end is the hardest to detect, because a crash can cause it, too.
    TAIL_CUT = "tail cut"
    EMPTIED = "emptied"
    DELETED = "deleted"
    OLDER = "older version"


_MAX_TAIL_BYTES = 800
_LISTED_FILES = (
    Target.TABLE,
    Target.OLD_WAL,
    Target.LAST_WAL,
    Target.MANIFEST,
    Target.CURRENT,
    Target.OLD_SEGMENT,
    Target.LAST_SEGMENT,
    Target.IDENTITY,
)
_PATTERNS = {
    Target.TABLE: "store/store-*/*.sst",
    Target.OLD_WAL: "store/store-*/*.log",
    Target.LAST_WAL: "store/store-*/*.log",
    Target.MANIFEST: "store/store-*/MANIFEST-*",
    Target.CURRENT: "store/**/CURRENT",
    Target.OTHER_STORE_FILE: "store/**/*",
    Target.OLD_SEGMENT: "raft/*.log",
    Target.LAST_SEGMENT: "raft/*.log",
    Target.IDENTITY: "identity.json",
    Target.OTHER_FILE: "**/*",
    Target.STORE_DIRECTORY: "store/**",
    Target.LOG_DIRECTORY: "raft",
}


class NothingToDamage(Exception):
    """The directory has no file that this damage would change."""


def list_paths(data: Path, target: Target) -> list[Path]:
    """Return the files or directories of one kind in a data directory."""
    if target is Target.DATA_DIRECTORY:
        return [data]
    paths = sorted(data.glob(_PATTERNS[target]))
    match target:
        case Target.OLD_WAL | Target.OLD_SEGMENT:
            return paths[:-1]
        case Target.LAST_WAL | Target.LAST_SEGMENT:
            return paths[-1:]
        case Target.STORE_DIRECTORY:
            return [path for path in paths if path.is_dir()]
        case Target.OTHER_STORE_FILE | Target.OTHER_FILE:
            excluded = {path for kind in _LISTED_FILES for path in list_paths(data, kind)}
            if target is Target.OTHER_FILE:
                excluded.update(data.glob("store/**/*"), data.glob("scrub/step/**/*"), data.glob("damaged-store/**/*"))
            return [path for path in paths if path.is_file() and path not in excluded]
        case _:
            return paths


def damage_files(data: Path, target: Target, damage: Damage, random: Random, older_data: Path | None = None) -> str:
    """Damage one file or directory of a node that is stopped or suspended. Return a description.

    `older_data` is an earlier copy of the data directory, which `Damage.OLDER` needs.

    Raises:
        NothingToDamage: nothing was changed.
    """
    paths = list_paths(data, target)
    random.shuffle(paths)
    for path in paths:
        name = path.relative_to(data)
        if damage is Damage.OLDER:
            assert older_data is not None
            detail = _roll_back(path, _find_older_version(older_data, name, target, random), random)
        elif path.is_dir():
            detail = _damage_directory(path, damage)
        else:
            detail = _damage_file(path, damage, random)
        if detail:
            return f"{name}: {detail}"
    raise NothingToDamage(f"{target}, {damage}")


def forget_repairs(data: Path) -> None:
    """Remove a sound node's list of repairs. Otherwise it would refuse the fourth repair of a day."""
    (data / "repair.json").unlink(missing_ok=True)


def _damage_directory(path: Path, damage: Damage) -> str:
    shutil.rmtree(path)
    if damage is Damage.EMPTIED:
        path.mkdir()
    return damage


def _damage_file(path: Path, damage: Damage, random: Random) -> str | None:
    if damage is Damage.DELETED:
        path.unlink()
        return damage
    original = path.read_bytes()
    if not original:
        return None
    content = bytearray(original)
    size = len(content)
    if damage is Damage.FLIPPED:
        offsets = [_draw_offset(size, random) for _ in range(random.choice([1, 1, 3]))]
        for offset in offsets:
            content[offset] ^= 1 << random.randrange(8)
        detail = f"flipped a bit at {offsets}"
    elif damage is Damage.ZEROED:
        block_bytes = random.choice([512, 4096])
        begin = _draw_offset(size, random) // block_bytes * block_bytes
        end = min(begin + block_bytes, size)
        content[begin:end] = bytes(end - begin)
        detail = f"zeroed {begin} to {end}"
    else:
        lengths = {
            Damage.TRUNCATED: random.randrange(size),
            Damage.TAIL_CUT: size - random.randint(1, min(size, _MAX_TAIL_BYTES)),
            Damage.EMPTIED: 0,
        }
        del content[lengths[damage] :]
        detail = f"truncated to {len(content)}"
    _overwrite(path, bytes(content))
    return None if content == original else f"{detail} of {size} bytes"


def _draw_offset(size: int, random: Random) -> int:
    """Return any offset. Headers and footers get more than their share."""
    near_edge = random.randrange(min(size, 100))
    return random.choices([random.randrange(size), near_edge, size - 1 - near_edge], [4, 1, 1])[0]


def _overwrite(path: Path, content: bytes) -> None:
    """Change a file in place, as a disk does, so that open descriptors and hard links see the change."""
    with path.open("r+b") as file:
        file.write(content)
        file.truncate()


def _find_older_version(older_data: Path, name: Path, target: Target, random: Random) -> Path | None:
    """Return the older file of this name. For a new file, or a table, which never changes, return one of its kind."""
    if target is not Target.TABLE and (older_data / name).exists():
        return older_data / name
    paths = list_paths(older_data, target)
    return random.choice(paths) if paths else None


def _roll_back(path: Path, older: Path | None, random: Random) -> str | None:
    if older is None:
        return None
    if path.is_dir():
        keeps_newer_files = random.random() < 0.3
        if not keeps_newer_files:
            shutil.rmtree(path)
        shutil.copytree(older, path, dirs_exist_ok=True)
        return "overwritten with older files" if keeps_newer_files else "replaced by an older copy"
    content = older.read_bytes()
    if content == path.read_bytes():
        return None
    _overwrite(path, content)
    return f"overwritten with the older {older.name} of {len(content)} bytes"


@dataclass(frozen=True)
class Extent:
    """A part of a file, with its content before the damage."""

    path: Path
    offset: int
    content: bytes

    def is_intact(self) -> bool:
        return self.path.exists() and self.path.read_bytes().startswith(self.content, self.offset)


def find_irreplaceable_extents(data: Path, applied_index: int) -> list[Extent]:
    """Return the parts of the Raft log that hold the term, the vote, and the entries after `applied_index`.

    The header of their segment is among them, because no record can be verified without its salt.
    """
    extents = []
    paths = sorted(data.glob("raft/*.log"))
    for path in reversed(paths):
        content = path.read_bytes()
        records = parse_segment(content, is_last=True).records
        for record in records:
            entries = decode_append(record.payload)[1] if record.type == APPEND_RECORD else []
            has_term_and_vote = path == paths[-1] and record is records[-1]
            if has_term_and_vote or any(entry.index > applied_index for entry in entries):
                end = record.offset + RECORD_HEADER_BYTES + len(record.payload)
                extents.append(Extent(path, record.offset, content[record.offset : end]))
                extents.append(Extent(path, 0, content[:SEGMENT_HEADER_BYTES]))
        segment = parse_segment_name(path)
        assert segment is not None
        if segment.first_index <= applied_index + 1:
            # The older segments contain no unapplied entry, and may still have the damage of an earlier case.
            break
    return extents
