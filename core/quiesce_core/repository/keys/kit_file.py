"""The contents of a recovery kit, and their TOML encoding. Format: docs/formats/recovery-kit.md.

A recovery kit is one secret file with the addresses and keys of a cluster's repositories, and its certificate
authority. This module does no I/O: key_files.py reads kits, and recovery_kit.py writes them.
"""

import base64
import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from quiesce_core.base.paths import Bucket, parse_repository_address, supports_versions
from quiesce_core.repository.storage.format_file import FormatFile
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.containers import DEFAULT_COMPRESSION, Compression

_FORMAT_NAME = "quiesce-recovery-kit"
# A kit lies in a safe for years, and may hold the only keys. So `parse_kit` must keep reading every earlier version.
# A new optional key needs no new version, because readers ignore unknown keys.
_VERSION = 1
_KIT_MARK = re.compile(rf"^\s*(# Quiesce recovery kit|format\s*=\s*.{_FORMAT_NAME})", re.MULTILINE)
_GROUP_LENGTH = 4
# An 8-byte id and a 32-byte key. 40 bytes encode to Base32 without padding.
_MASTER_KEY_BYTES = 8 + 32
# These digits do not occur in Base32, so they must be misread letters.
_LOOK_ALIKES = str.maketrans("018", "OIB")


class KitAuthority(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate authority: the contents of `ca.crt` and `ca.key`, and the directory they were read from.

    `key` is empty for an external authority, such as a company's.
    """

    directory: str = ""
    certificates: str
    key: str

    def __repr__(self) -> str:
        return "KitAuthority(…)"


class KitRepository(msgspec.Struct, frozen=True, kw_only=True):
    """One repository: its name in the coordinator's configuration, its address, its format file and its keys.

    An unencrypted repository has no keys. `cluster_key` is empty if it was not available when the kit was written.
    `master_keys` are encoded with `format_master_key`, oldest first.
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
        """The repository's id, and its encryption and object lock settings."""
        return Protection(self.id, self.encrypted, self.lock_days)

    @property
    def effective_lock_days(self) -> int:
        """The lock period at this address. It is 0 in a directory, where `lock_days` only mirrors the format file."""
        return self.lock_days if self.lock_days and supports_versions(parse_repository_address(self.address)) else 0

    @property
    def format_file(self) -> FormatFile:
        """The contents of the repository's format file."""
        return FormatFile(self.protection, self.compression)

    def has_address(self, location: Path | Bucket) -> bool:
        """Return whether an address refers to this repository, ignoring credentials, region and `bucket-time`."""
        return is_same_location(parse_repository_address(self.address), location)

    def __repr__(self) -> str:
        return f"KitRepository({self.name}, {self.address}, …)"


class KitAlarms(msgspec.Struct, frozen=True, kw_only=True):
    """The coordinators' settings `webhook` and `heartbeats`. The URLs may contain secrets."""

    webhook: str = ""
    heartbeats: dict[str, str] = {}

    def describe(self) -> str:
        """List the configured alarms for display, without their URLs."""
        names = ["webhook"] if self.webhook else []
        names += [f"heartbeat of policy {policy}" for policy in self.heartbeats]
        return ", ".join(names) or "none; add them with --webhook and --heartbeat"

    def __repr__(self) -> str:
        return "KitAlarms(…)"


class RecoveryKit(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a restore needs, apart from the snapshots and the bucket credentials."""

    cluster_name: str = ""
    hosts: tuple[str, ...] = ()
    # The values of the Helm release, as YAML.
    helm_values: str = ""
    written_ms: int = 0
    authority: KitAuthority | None = None
    repositories: tuple[KitRepository, ...] = ()
    alarms: KitAlarms = KitAlarms()

    def describe_secrecy(self) -> str:
        """Return the warning about what this kit allows its holder to do, and where to keep it."""
        has_authority_key = self.authority is not None and self.authority.key
        access = ", and its certificate authority lets them act as a cluster administrator" if has_authority_key else ""
        return (
            "The recovery kit is as sensitive as all of your data. Anyone with the kit and access to a repository can "
            f"read and forge every snapshot{access}. Keep it outside the cluster and its buckets, for example in a "
            "password manager and in a safe. Without the kit or another key, encrypted snapshots cannot be restored."
        )

    def find_repository(self, repository_id: str) -> KitRepository | None:
        """Return the repository with this id, or None."""
        return next((repository for repository in self.repositories if repository.id == repository_id), None)

    def list_protections(self, location: Path | Bucket) -> list[Protection]:
        """Return the protection settings that the kit accepts at an address. Empty if the address is not in the kit."""
        return [repository.protection for repository in self.repositories if repository.has_address(location)]


def is_same_location(first: Path | Bucket, second: Path | Bucket) -> bool:
    """Return whether two addresses refer to the same objects, ignoring options that only affect access."""
    if isinstance(first, Bucket) and isinstance(second, Bucket):
        access_options: dict[str, Any] = dict.fromkeys(("region", "bucket_time", "profile", "addressing_style"), "")
        return first._replace(**access_options) == second._replace(**access_options)
    return first == second


def is_kit(text: str) -> bool:
    """Return whether a file's contents look like a recovery kit, even a damaged one."""
    return _KIT_MARK.search(text) is not None


def format_kit(kit: RecoveryKit) -> str:
    """Serialize a kit as TOML, starting with a comment that warns the reader to keep it secret."""
    document = msgspec.to_builtins(kit)
    authority = document.pop("authority")
    repositories = document.pop("repositories")
    del document["alarms"]
    lines = [
        "# Quiesce recovery kit. SECRET.",
        *textwrap.wrap(kit.describe_secrecy(), 100, initial_indent="# ", subsequent_indent="# "),
        "# To use it, set QUIESCE_KEY_FILE to this file. The guide: docs/runbooks/site-lost.md",
        *_format_table("", {"format": _FORMAT_NAME, "version": _VERSION, **document}),
    ]
    for repository, table in zip(kit.repositories, repositories, strict=True):
        lines += _format_table("[[repositories]]", table)
        if repository.lock_days and not repository.effective_lock_days:
            lines.append("# NOT LOCKED: this address cannot lock objects. `lock_days` only mirrors the format file.")
    if authority is not None:
        lines += _format_table("[authority]", authority)
    lines += _format_table("[alarms]", {"webhook": kit.alarms.webhook})
    lines += _format_table("[alarms.heartbeats]", kit.alarms.heartbeats)
    # The empty `[end]` table lets the parser detect a kit that was truncated between two tables.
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
    """Parse a kit from TOML, and validate its version, its completeness and the checksums of its master keys.

    Raises:
        ValueError: the kit is damaged or truncated, or has a newer format. The message contains no secrets.
    """
    # Imported lazily, because every worker imports this module but few read a kit.
    import tomllib

    document = tomllib.loads(text)
    if document.get("format") != _FORMAT_NAME or document.get("version") != _VERSION:
        raise ValueError(f"it has version {document.get('version')}, but only {_FORMAT_NAME} {_VERSION} is supported")
    if "end" not in document:
        raise ValueError("its last line, `[end]`, is missing")
    try:
        kit = msgspec.convert(document, RecoveryKit)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None

    for repository in kit.repositories:
        has_keys = bool(repository.master_keys and repository.recovery_key)
        if repository.encrypted != has_keys:
            raise ValueError(f"the keys of repository {repository.name} do not match its `encrypted` setting")
        for number, master_key in enumerate(repository.master_keys, 1):
            try:
                parse_master_key(master_key)
            except ValueError:
                raise ValueError(f"master key {number} of repository {repository.name} has a typing error") from None
    return kit


def format_master_key(id_and_key: bytes) -> str:
    """Encode a master key's id and bytes as groups of Base32. The last group is a checksum."""
    characters = base64.b32encode(id_and_key + blake3(id_and_key).digest(5)).decode()
    # The five digest bytes encode to two groups, of which only the first is kept.
    return join_groups(characters[:-_GROUP_LENGTH])


def parse_master_key(text: str) -> bytes:
    """Decode the result of `format_master_key`. Raises ValueError if the checksum does not match."""
    characters = normalize_typed_text(text)
    id_and_key = base64.b32decode(characters[:-_GROUP_LENGTH])
    if len(id_and_key) != _MASTER_KEY_BYTES or format_master_key(id_and_key) != join_groups(characters):
        raise ValueError("the checksum does not match")
    return id_and_key


def join_groups(characters: str) -> str:
    """Return characters in groups of four, joined by hyphens."""
    return "-".join(characters[start : start + _GROUP_LENGTH] for start in range(0, len(characters), _GROUP_LENGTH))


def normalize_typed_text(text: str) -> str:
    """Normalize hand-typed Base32: drop separators, convert to upper case, and read 0, 1 and 8 as O, I and B."""
    return "".join(filter(str.isalnum, text)).upper().translate(_LOOK_ALIKES)
