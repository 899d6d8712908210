"""The accounts key, which lets an unencrypted repository store users.

`quiesce up` keeps this key beside the contexts, so that it survives the loss of the cluster directory, and a copy in
that directory, so that it survives the loss of the file. The key encrypts only user accounts, and its absence must
never keep anyone from backing up or restoring records.
Format: docs/formats/repository.md, "The accounts key".
"""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from quiesce.contexts import get_contexts_path
from quiesce.errors import FileUnusable
from quiesce_core.base import event_log
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.repository.keys.key_files import list_spellings, read_key_file
from quiesce_core.repository.storage.protection import ACCOUNTS_KEY_COPY_VARIABLE, ACCOUNTS_KEY_VARIABLE

ACCOUNTS_KEY_FILE = "accounts.key"


@dataclass(frozen=True, slots=True)
class AccountsKey:
    """One line of the key file. The methods import lazily, because the cryptography library is slow to load."""

    id: bytes
    key: bytes = field(repr=False)

    def encrypt(self, name: str, data: bytes) -> bytes:
        """Encrypt data, and authenticate it together with `name`. Equal arguments give equal results."""
        from quiesce_core.repository.keys.encrypted import MasterKey, encrypt_object

        return encrypt_object(MasterKey(self.id, self.key), name, data)

    def decrypt(self, name: str, data: bytes) -> bytes | None:
        """Return the plaintext, or None unless `encrypt` returned `data` for this key and name."""
        from quiesce_core.repository.keys.encrypted import MasterKey, decrypt_object

        return decrypt_object(MasterKey(self.id, self.key), name, data)


def get_accounts_key_path() -> Path:
    """Return the path of the key file, which may not exist."""
    return Path(os.environ.get(ACCOUNTS_KEY_VARIABLE) or get_contexts_path().with_name(ACCOUNTS_KEY_FILE)).absolute()


def enable_accounts_key(cluster_directory: Path) -> str:
    """Make the backups of this process and its children include users. See `synchronize_key_files` for the result."""
    os.environ[ACCOUNTS_KEY_VARIABLE] = str(get_accounts_key_path())
    os.environ[ACCOUNTS_KEY_COPY_VARIABLE] = str(cluster_directory.absolute() / ACCOUNTS_KEY_FILE)
    return synchronize_key_files()


def synchronize_key_files() -> str:
    """Give the enabled key file and its copy the keys that only the other has, or a new key if neither has any.

    Return a message for the user if the key file had to be changed, and otherwise an empty string.

    Raises:
        FileUnusable: a file cannot be written, or the key file is invalid. It is never replaced, because backups may
            need it.
    """
    from quiesce_core.repository.keys.keys import generate_key

    path = get_accounts_key_path()
    copy_path = Path(os.environ[ACCOUNTS_KEY_COPY_VARIABLE])
    try:
        # A dangling link may point to a key on a disk that is not mounted.
        stored_lines = _read_lines(path) if os.path.lexists(path) else []
    except FileUnusable as error:
        remedy = f"Repair it, or move it away to get the key from {copy_path}, or a new key if that file is missing"
        raise FileUnusable(file=path, detail=f"{error.fields['detail']}. {remedy}") from None
    copied_lines = _read_lines_if_usable(copy_path)

    lines = [*stored_lines, *(line for line in copied_lines if line not in stored_lines)]
    message = ""
    if not lines:
        lines = [generate_key()]
        message = (
            f"Created {path}. From the next snapshot on, backups include the users, and a restore needs this key to "
            "bring them back. It does not open the users in any earlier backups."
        )
    elif lines != stored_lines:
        message = f"{path} lacked a key for the users in backups, so the key was added from {copy_path}."
    content = "".join(f"{line}\n" for line in lines).encode()
    if lines != stored_lines:
        write_user_file(path.resolve(), content, secret=True, replace=True)
    # Do not recreate a deleted cluster directory, because a restore into it needs it to be empty.
    if lines != copied_lines and copy_path.parent.is_dir():
        write_user_file(copy_path, content, secret=True, replace=True)
    return message


def is_accounts_key_enabled() -> bool:
    """Return whether backups use the key. A file alone is not enough, because the hosts of a cluster must share it."""
    return bool(os.environ.get(ACCOUNTS_KEY_VARIABLE))


def read_accounts_key_for_backup() -> AccountsKey | None:
    """Return the key that encrypts new backups, or None if they must leave out the users."""
    if not is_accounts_key_enabled():
        return None
    if keys := read_accounts_keys():
        return keys[0]
    event_log.warning("could not read the accounts key, so users are not backed up", file=str(get_accounts_key_path()))
    return None


def read_accounts_keys() -> list[AccountsKey]:
    """Return the keys that can decrypt backups. A file that is missing or invalid has none."""
    from quiesce_core.repository.keys.encrypted import ID_BYTES

    lines = _read_lines_if_usable(get_accounts_key_path())
    if copy_path := os.environ.get(ACCOUNTS_KEY_COPY_VARIABLE):
        lines += _read_lines_if_usable(Path(copy_path))
    keys = []
    for line in dict.fromkeys(lines):
        # A passphrase has no spellings. It is ignored, because it could be guessed.
        for spelling in list_spellings(line):
            derived = blake3(spelling.encode(), derive_key_context="quiesce repository 2027-01 accounts key").digest(64)
            keys.append(AccountsKey(id=derived[32 : 32 + ID_BYTES], key=derived[:32]))
    return keys


def _read_lines_if_usable(path: Path) -> list[str]:
    with suppress(FileUnusable):
        return _read_lines(path)
    return []


def _read_lines(path: Path) -> list[str]:
    """Return the lines of a file that has at least one generated key, or raise FileUnusable."""
    key_file = read_key_file(path)
    if key_file.kit is not None:
        # Adding a key would destroy the kit.
        raise FileUnusable(file=path, detail="it is a recovery kit, but the accounts key needs a file of its own")
    if not any(map(list_spellings, key_file.keys)):
        raise FileUnusable(file=path, detail="it contains no key of the form QK-XXXX-…")
    return list(key_file.keys)
