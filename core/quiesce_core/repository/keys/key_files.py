"""Reads key files, which users may have saved with any editor, or typed in from a printout.

A key file either contains one key per line, or is a recovery kit. A key is a generated key (`QK-` followed by eight
groups of Base32) or a passphrase. All key files are read here, so a kit is accepted wherever a key is.
"""

import codecs
import os
import re
import string
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice, product
from pathlib import Path

from quiesce.errors import FileUnusable, UnsupportedAddress
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository.keys.kit_file import RecoveryKit, is_kit, join_groups, normalize_typed_text, parse_kit
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE

_PREFIX = "QK"
_GENERATED_KEY = re.compile(r"QK(-[A-Z2-7]{4}){8}")
_KEY_LENGTH = 32
_BASE32 = string.ascii_uppercase + "234567"
# Large enough for a kit with a hundred repositories.
_MAX_FILE_BYTES = 1 << 20
# The Base32 letters that an ambiguous typed character may stand for, most likely first.
_AMBIGUOUS_CHARACTERS = {"1": "IL", "l": "LI"}
# Each ambiguous character doubles the number of possible spellings of a key.
_MAX_SPELLINGS = 256


@dataclass(frozen=True, slots=True)
class KeyFile:
    """The keys in a file, as typed. `kit` is set for a recovery kit. `problem` explains why no keys could be read."""

    keys: tuple[str, ...] = field(default=(), repr=False)
    kit: RecoveryKit | None = None
    problem: str = ""

    @classmethod
    def from_kit(cls, kit: RecoveryKit) -> KeyFile:
        """Return the keys of a kit. Cluster keys come first, so that commands use the same key as the daemons."""
        keys = [repository.cluster_key for repository in kit.repositories]
        keys += [repository.recovery_key for repository in kit.repositories]
        return cls(tuple(dict.fromkeys(filter(None, keys))), kit)


def read_key_file(path: Path) -> KeyFile:
    """Read a file that contains either a recovery kit or one key per line.

    Raises:
        FileUnusable: the file is unreadable, too large, empty, or a damaged kit.
    """
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_FILE_BYTES + 1)
    except OSError as error:
        raise FileUnusable(file=path, detail=f"it cannot be read: {error.strerror}") from None
    if len(data) > _MAX_FILE_BYTES:
        raise FileUnusable(file=path, detail="it is too large to be a key file")

    text = _decode_text(data)
    if is_kit(text):
        try:
            kit = parse_kit(text.replace("\r\n", "\n"))
            for repository in kit.repositories:
                parse_repository_address(repository.address)  # only to validate it
        except (ValueError, UnsupportedAddress) as error:
            detail = f"this recovery kit is damaged: {str(error).rstrip('.')}. Compare it with another copy"
            raise FileUnusable(file=path, detail=detail) from None
        return KeyFile.from_kit(kit)

    keys = [line.strip() for line in text.splitlines() if line.strip()]
    if not keys:
        raise FileUnusable(file=path, detail="the key file is empty")
    # A generated key that was typed from a printout may be wrapped over several lines. `list_spellings` is empty
    # unless its argument looks like a complete generated key, so passphrases are never joined.
    has_generated_key = any(list_spellings(key) for key in keys)
    joined_lines = " ".join(keys)
    if not has_generated_key and list_spellings(joined_lines):
        return KeyFile((joined_lines,))
    return KeyFile(tuple(keys))


def read_kit(path: Path) -> RecoveryKit:
    """Return the recovery kit in a file. Raises FileUnusable."""
    kit = read_key_file(path).kit
    if kit is None:
        raise FileUnusable(file=path, detail="it is not a recovery kit")
    return kit


def read_configured_key_file() -> KeyFile:
    """Read the file specified by QUIESCE_KEY_FILE. A failure is reported in `KeyFile.problem` and not raised."""
    path = os.environ.get(KEY_FILE_VARIABLE)
    if not path:
        return KeyFile(problem=f"{KEY_FILE_VARIABLE} is not set")
    try:
        return read_key_file(Path(path))
    except FileUnusable as error:
        return KeyFile(problem=error.message().rstrip("."))


def _decode_text(data: bytes) -> str:
    """Decode a text file, detecting any of the encodings that Notepad and PowerShell write."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", "replace")
    if b"\0" in data[:2]:
        return data.decode("utf-16-be" if data[0] == 0 else "utf-16-le", "replace")
    try:
        # Concatenated files may contain more than one byte order mark.
        return data.decode().replace("\ufeff", "")
    except UnicodeDecodeError:
        return data.decode("cp1252", "replace")


def is_passphrase(key: str) -> bool:
    """Return whether a key is a passphrase, meaning that it does not match the format of `generate_key`."""
    return _GENERATED_KEY.fullmatch(key) is None


def format_key(characters: str) -> str:
    """Format Base32 characters as a generated key: `QK-XXXX-XXXX-…`."""
    return f"{_PREFIX}-{join_groups(characters)}"


def _extract_key_characters(typed_key: str) -> str:
    """Return the normalized characters after the `QK` prefix, or an empty string if the prefix is missing."""
    characters = normalize_typed_text(unicodedata.normalize("NFKC", typed_key))
    return characters.removeprefix(_PREFIX) if characters.startswith(_PREFIX) else ""


def list_spellings(typed_key: str) -> list[str]:
    """Return the generated keys that a typed string may stand for, most likely first. A passphrase yields none."""
    characters = _extract_key_characters(typed_key)
    if is_passphrase(format_key(characters)):
        return []
    typed_characters = "".join(filter(str.isalnum, unicodedata.normalize("NFKC", typed_key)))[len(_PREFIX) :]
    choices = [
        _AMBIGUOUS_CHARACTERS.get(typed, character)
        for typed, character in zip(typed_characters, characters, strict=False)
    ]
    return [format_key("".join(spelling)) for spelling in islice(product(*choices), _MAX_SPELLINGS)]


def list_passphrase_variants(passphrase: str) -> list[str]:
    """Return the alternative Unicode forms in which a passphrase may have been stored.

    Editors differ in how they compose accents, and some stored passphrases include their file's byte order mark.
    """
    variants = (unicodedata.normalize("NFC", passphrase), unicodedata.normalize("NFD", passphrase))
    return [variant for variant in dict.fromkeys((*variants, f"\ufeff{passphrase}")) if variant != passphrase]


def iter_corrections(typed_key: str) -> Iterator[tuple[str, str]]:
    """Yield (key, description of the typo) for each generated key that is one typo away from `typed_key`."""
    typed = _extract_key_characters(typed_key)
    if abs(len(typed) - _KEY_LENGTH) > 1:
        return
    for index in range(len(typed) + 1):
        before = typed[:index]
        rest = typed[index:]
        group_number = min(index, _KEY_LENGTH - 1) // 4 + 1
        group = f"group {group_number} after {_PREFIX}"
        candidates = [
            *((before + character + rest[1:], f"a wrong character in {group}") for character in _BASE32),
            *((before + character + rest, f"a missing character in {group}") for character in _BASE32),
            (before + rest[1:], f"an extra character in {group}"),
            (before + rest[1:2] + rest[:1] + rest[2:], f"two swapped characters in {group}"),
        ]
        for characters, mistake in candidates:
            if len(characters) == _KEY_LENGTH:
                yield format_key(characters), mistake
