"""Key files as people write them: with any editor, and with keys that were typed from paper.

A key file has one key in each line, or it is a recovery kit. Every key file is read here, so a kit is accepted wherever
a key is.
"""

from __future__ import annotations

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
# A kit with a hundred repositories is smaller.
_MAX_FILE_BYTES = 1 << 20
# Each `1` doubles the spellings of a key, and so does each `l` in lower case.
_MAX_SPELLINGS = 256


@dataclass(frozen=True, slots=True)
class KeyFile:
    """The keys in a file as they are written, and the kit if the file is one. `problem` says why it has no keys."""

    keys: tuple[str, ...] = field(default=(), repr=False)
    kit: RecoveryKit | None = None
    problem: str = ""

    @classmethod
    def from_kit(cls, kit: RecoveryKit) -> KeyFile:
        """Return the keys of a kit. Those of the cluster come first, so a command with a kit acts like a daemon."""
        keys = [repository.cluster_key for repository in kit.repositories]
        keys += [repository.recovery_key for repository in kit.repositories]
        return cls(tuple(dict.fromkeys(filter(None, keys))), kit)


def read_key_file(path: Path) -> KeyFile:
    """Return the keys or the kit in a file.

    Raises:
        FileUnusable: it cannot be read, is empty, or is a damaged kit.
    """
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_FILE_BYTES + 1)
    except OSError as error:
        raise FileUnusable(file=path, detail=f"it cannot be read: {error.strerror}") from None
    if len(data) > _MAX_FILE_BYTES:
        raise FileUnusable(file=path, detail="it is too long for a key file")
    text = _decode_text(data)
    if is_kit(text):
        try:
            kit = parse_kit(text.replace("\r\n", "\n"))
            for repository in kit.repositories:
                parse_repository_address(repository.address)
        except (ValueError, UnsupportedAddress) as error:
            detail = f"this recovery kit is damaged: {str(error).rstrip('.')}. Compare it with another copy"
            raise FileUnusable(file=path, detail=detail) from None
        return KeyFile.from_kit(kit)
    keys = [line.strip() for line in text.splitlines() if line.strip()]
    if not keys:
        raise FileUnusable(file=path, detail="the key file is empty")
    # On paper, one key may take several lines.
    if not any(map(list_spellings, keys)) and list_spellings(joined_lines := " ".join(keys)):
        return KeyFile((joined_lines,))
    return KeyFile(tuple(keys))


def read_kit(path: Path) -> RecoveryKit:
    """Return the recovery kit in a file. Raises FileUnusable."""
    kit = read_key_file(path).kit
    if kit is None:
        raise FileUnusable(file=path, detail="it is not a recovery kit")
    return kit


def read_configured_key_file() -> KeyFile:
    """Return the file that QUIESCE_KEY_FILE names. If it is unusable, the result has the reason instead of keys."""
    path = os.environ.get(KEY_FILE_VARIABLE)
    if not path:
        return KeyFile(problem=f"{KEY_FILE_VARIABLE} is not set")
    try:
        return read_key_file(Path(path))
    except FileUnusable as error:
        return KeyFile(problem=error.message().rstrip("."))


def _decode_text(data: bytes) -> str:
    """Return a text in any encoding that Notepad and PowerShell write."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", "replace")
    if b"\0" in data[:2]:
        return data.decode("utf-16-be" if data[0] == 0 else "utf-16-le", "replace")
    try:
        # A file that was joined from several files has several byte order marks.
        return data.decode().replace("\ufeff", "")
    except UnicodeDecodeError:
        return data.decode("cp1252", "replace")


def is_passphrase(key: str) -> bool:
    """Return whether a key has another form than those of `generate_key`."""
    return _GENERATED_KEY.fullmatch(key) is None


def format_key(characters: str) -> str:
    """Return the generated key with these characters of Base32."""
    return f"{_PREFIX}-{join_groups(characters)}"


def _extract_key_characters(typed_key: str) -> str:
    """Return the characters after the prefix of a generated key; nothing if the text has no such prefix."""
    characters = normalize_typed_text(unicodedata.normalize("NFKC", typed_key))
    return characters.removeprefix(_PREFIX) if characters.startswith(_PREFIX) else ""


def list_spellings(typed_key: str) -> list[str]:
    """Return the generated keys that a text may stand for, the most likely first. A passphrase has none."""
    characters = _extract_key_characters(typed_key)
    if is_passphrase(format_key(characters)):
        return []
    typed_characters = "".join(filter(str.isalnum, unicodedata.normalize("NFKC", typed_key)))[len(_PREFIX) :]
    choices = [
        {"1": "IL", "l": "LI"}.get(typed, character)
        for typed, character in zip(typed_characters, characters, strict=False)
    ]
    return [format_key("".join(spelling)) for spelling in islice(product(*choices), _MAX_SPELLINGS)]


def list_passphrase_variants(passphrase: str) -> list[str]:
    """Return the other texts that may have been stored for a passphrase.

    Editors compose accents differently, and some stored keys have the byte order mark of a file in their passphrase.
    """
    variants = (unicodedata.normalize("NFC", passphrase), unicodedata.normalize("NFD", passphrase))
    return [variant for variant in dict.fromkeys((*variants, f"\ufeff{passphrase}")) if variant != passphrase]


def iter_corrections(typed_key: str) -> Iterator[tuple[str, str]]:
    """Yield each generated key that is one typing error away from a text, with a description of that error."""
    typed = _extract_key_characters(typed_key)
    if abs(len(typed) - _KEY_LENGTH) > 1:
        return
    for index in range(len(typed) + 1):
        before = typed[:index]
        rest = typed[index:]
        group = f"group {min(index // 4, 7) + 1} after {_PREFIX}"
        candidates = [
            *((before + character + rest[1:], f"a wrong character in {group}") for character in _BASE32),
            *((before + character + rest, f"a missing character in {group}") for character in _BASE32),
            (before + rest[1:], f"a character too many in {group}"),
            (before + rest[1:2] + rest[:1] + rest[2:], f"two swapped characters in {group}"),
        ]
        for characters, mistake in candidates:
            if len(characters) == _KEY_LENGTH:
                yield format_key(characters), mistake
