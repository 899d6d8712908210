"""The file of a recovery kit: its contents, and its text. Format: docs/formats/recovery-kit.md.

This module reads no files and opens no repositories. `key_files.py` reads a kit, and `recovery_kit.py` writes one.
"""

from __future__ import annotations

import base64
import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from quiesce_core.base.paths import Bucket, parse_repository_address
from quiesce_core.repository.storage.format_file import FormatFile
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.containers import DEFAULT_COMPRESSION, Compression

KIT_SECRECY = (
    "The recovery kit is as secret as all of your data. With it and access to a repository, anyone can read and forge "
    "every snapshot. With its certificate authority, anyone can act as an administrator of the cluster. Keep it "
    "outside of the cluster and its buckets, for example in a password manager and in a safe. Without the kit or "
    "another key, encrypted snapshots are lost."
)
_FORMAT_NAME = "quiesce-recovery-kit"
_VERSION = 1
_KIT_MARK = re.compile(rf"^\s*(# Quiesce recovery kit|format\s*=\s*.{_FORMAT_NAME})", re.MULTILINE)
_GROUP_LENGTH = 4
# The id and the key. Their Base32 has no padding.
_MASTER_KEY_BYTES = 8 + 32
# Base32 has none of these digits.
_LOOK_ALIKES = str.maketrans("018", "OIB")


class KitAuthority(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate authority: the texts of `ca.crt` and `ca.key`, and the directory from which they were read."""

    directory: str = ""
    certificates: str
    key: str

    def __repr__(self) -> str:
        return "KitAuthority(…)"


class KitRepository(msgspec.Struct, frozen=True, kw_only=True):
    """One repository: its name in the coordinator's configuration, its address, its format file and its keys.

    A plain repository has no keys. `cluster_key` is empty if the writer of the kit did not have it. `master_keys` are
    results of `format_master_key`, the oldest first.
    """

    name: str
    address: str
    id: str
    encrypted: bool
    lock_days: int
    compression: Compression = DEFAULT_COMPRESSION
    cluster_key: str = ""
    recovery_key: str = ""
    master_keys: tuple[str, ...] = ()

    @property
    def protection(self) -> Protection:
        """Its id, encryption and locks."""
        return Protection(self.id, self.encrypted, self.lock_days)

    @property
    def format_file(self) -> FormatFile:
        """The content of its format file."""
        return FormatFile(self.protection, self.compression)

    def has_address(self, location: Path | Bucket) -> bool:
        """Return whether an address names this repository, whatever the credentials, the region and `bucket-time`."""
        return is_same_location(parse_repository_address(self.address), location)

    def __repr__(self) -> str:
        return f"KitRepository({self.name}, {self.address}, …)"


class KitAlarms(msgspec.Struct, frozen=True, kw_only=True):
    """The coordinators' settings `webhook` and `heartbeats`. The URLs may contain secrets."""

    webhook: str = ""
    heartbeats: dict[str, str] = {}

    def describe(self) -> str:
        """Return which alarms there are, without their URLs."""
        names = ["webhook"] if self.webhook else []
        names += [f"heartbeat of policy {policy}" for policy in self.heartbeats]
        return ", ".join(names) or "none; --webhook and --heartbeat add them"

    def __repr__(self) -> str:
        return "KitAlarms(…)"


class RecoveryKit(msgspec.Struct, frozen=True, kw_only=True):
    """All that a restore needs beside the snapshots and the credentials of their bucket."""

    cluster_name: str = ""
    hosts: tuple[str, ...] = ()
    # The values of the Helm release, as YAML.
    helm_values: str = ""
    written_ms: int = 0
    authority: KitAuthority | None = None
    repositories: tuple[KitRepository, ...] = ()
    alarms: KitAlarms = KitAlarms()

    def find_repository(self, repository_id: str) -> KitRepository | None:
        """Return the repository with an id, or None."""
        return next((repository for repository in self.repositories if repository.id == repository_id), None)

    def list_protections(self, location: Path | Bucket) -> list[Protection]:
        """Return the format files that the kit allows at an address; none if it does not know the address."""
        return [repository.protection for repository in self.repositories if repository.has_address(location)]


def is_same_location(first: Path | Bucket, second: Path | Bucket) -> bool:
    """Return whether two addresses name the same objects."""
    if isinstance(first, Bucket) and isinstance(second, Bucket):
        access_options: dict[str, Any] = dict.fromkeys(("region", "bucket_time", "profile", "addressing_style"), "")
        return first._replace(**access_options) == second._replace(**access_options)
    return first == second


def is_kit(text: str) -> bool:
    """Return whether a text is meant as a kit, even if it is damaged."""
    return _KIT_MARK.search(text) is not None


def format_kit(kit: RecoveryKit) -> str:
    """Return the text of a kit."""
    document = msgspec.to_builtins(kit)
    authority = document.pop("authority")
    repositories = document.pop("repositories")
    del document["alarms"]
    lines = [
        "# Quiesce recovery kit. SECRET.",
        *textwrap.wrap(KIT_SECRECY, 100, initial_indent="# ", subsequent_indent="# "),
        "# To use it, set QUIESCE_KEY_FILE to this file. The guide: docs/runbooks/site-lost.md",
        *_format_table("", {"format": _FORMAT_NAME, "version": _VERSION, **document}),
    ]
    for repository in repositories:
        lines += _format_table("[[repositories]]", repository)
    if authority is not None:
        lines += _format_table("[authority]", authority)
    lines += _format_table("[alarms]", {"webhook": kit.alarms.webhook})
    lines += _format_table("[alarms.heartbeats]", kit.alarms.heartbeats)
    # Without this, a kit that was cut between two tables would look complete.
    return "\n".join([*lines, "", "[end]", ""])


def _format_table(header: str, table: dict[str, Any]) -> Iterator[str]:
    yield f"\n{header}".rstrip()
    for name, value in table.items():
        if isinstance(value, str) and value.startswith("-----BEGIN"):
            yield f"{name} = '''\n{value}'''"
        else:
            # JSON's strings, numbers and arrays are valid TOML, except for the character DEL.
            yield f"{name} = {json.dumps(value, ensure_ascii=False, indent=2)}".replace("\x7f", "\\u007f")


def parse_kit(text: str) -> RecoveryKit:
    """Return the kit in a text.

    Raises:
        ValueError: the text is damaged or incomplete, or has a newer format. The message contains no secret.
    """
    # Every worker imports this module, and few read a kit.
    import tomllib

    document = tomllib.loads(text)
    if document.get("format") != _FORMAT_NAME or document.get("version") != _VERSION:
        raise ValueError(f"it has version {document.get('version')}; this software knows {_FORMAT_NAME} {_VERSION}")
    if "end" not in document:
        raise ValueError("its last line, `[end]`, is missing")
    try:
        kit = msgspec.convert(document, RecoveryKit)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    for repository in kit.repositories:
        if repository.encrypted is not bool(repository.master_keys and repository.recovery_key):
            raise ValueError(f"the keys of repository {repository.name} do not fit the value of `encrypted`")
        for number, master_key in enumerate(repository.master_keys, 1):
            try:
                parse_master_key(master_key)
            except ValueError:
                raise ValueError(f"master key {number} of repository {repository.name} has a typing error") from None
    return kit


def format_master_key(id_and_key: bytes) -> str:
    """Return the id and the bytes of a master key as groups of Base32. The last group is a checksum."""
    return join_groups(base64.b32encode(id_and_key + blake3(id_and_key).digest(5)).decode()[:-_GROUP_LENGTH])


def parse_master_key(text: str) -> bytes:
    """Return the id and the bytes of a master key. Raises ValueError if the checksum does not fit."""
    characters = normalize_typed_text(text)
    id_and_key = base64.b32decode(characters[:-_GROUP_LENGTH])
    if len(id_and_key) != _MASTER_KEY_BYTES or format_master_key(id_and_key) != join_groups(characters):
        raise ValueError("the checksum does not fit")
    return id_and_key


def join_groups(characters: str) -> str:
    """Return characters in groups of four, joined by hyphens."""
    return "-".join(characters[start : start + _GROUP_LENGTH] for start in range(0, len(characters), _GROUP_LENGTH))


def normalize_typed_text(text: str) -> str:
    """Return the Base32 that a person has typed: in upper case, without separators, and with letters for 0, 1 and 8."""
    return "".join(filter(str.isalnum, text)).upper().translate(_LOOK_ALIKES)
