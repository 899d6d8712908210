"""The accounts key, which lets an unencrypted repository store users.

`quiesce up` keeps this key beside the contexts, so that it survives the loss of the data directory. It encrypts only
user accounts, and its absence must never keep anyone from backing up or restoring records.
Format: docs/formats/repository.md, "The accounts key".
"""

import os
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from quiesce.contexts import get_contexts_path
from quiesce.errors import FileUnusable
from quiesce_core.base import event_log
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.repository.keys.key_files import list_spellings, read_key_file
from quiesce_core.repository.storage.protection import ACCOUNTS_KEY_VARIABLE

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


def enable_accounts_key() -> bool:
    """Make the backups of this process and its children include users. Return whether a key had to be created.

    Raises:
        FileUnusable: the key file cannot be created, or is invalid. It is never replaced, because backups may need it.
    """
    from quiesce_core.repository.keys.keys import generate_key

    path = get_accounts_key_path()
    # A dangling link may point to a key on a disk that is not mounted.
    is_new = not os.path.lexists(path)
    if is_new:
        write_user_file(path, f"{generate_key()}\n".encode(), secret=True)
    try:
        _read_key_file(path)
    except FileUnusable as error:
        remedy = "Repair it, or delete it to get a new key, which does not open the users in earlier backups"
        raise FileUnusable(file=path, detail=f"{error.fields['detail']}. {remedy}") from None
    os.environ[ACCOUNTS_KEY_VARIABLE] = str(path)
    return is_new


def is_accounts_key_enabled() -> bool:
    """Return whether backups use the key. A file alone is not enough, because the hosts of a cluster must share it."""
    return bool(os.environ.get(ACCOUNTS_KEY_VARIABLE))


def read_accounts_key_for_backup() -> AccountsKey | None:
    """Return the key that encrypts new backups, or None if they must leave out the users."""
    if not is_accounts_key_enabled():
        return None
    try:
        return _read_key_file(get_accounts_key_path())[0]
    except FileUnusable as error:
        event_log.warning("could not read the accounts key, so users are not backed up", error=error.message())
        return None


def read_accounts_keys() -> list[AccountsKey]:
    """Return the keys that can decrypt backups. There are none if the file is missing or invalid."""
    try:
        return _read_key_file(get_accounts_key_path())
    except FileUnusable:
        return []


def _read_key_file(path: Path) -> list[AccountsKey]:
    """Return at least one key, or raise FileUnusable. Passphrases are ignored, because they could be guessed."""
    from quiesce_core.repository.keys.encrypted import ID_BYTES

    keys = []
    for line in read_key_file(path).keys:
        for spelling in list_spellings(line):
            derived = blake3(spelling.encode(), derive_key_context="quiesce repository 2027-01 accounts key").digest(64)
            keys.append(AccountsKey(id=derived[32 : 32 + ID_BYTES], key=derived[:32]))
    if not keys:
        raise FileUnusable(file=path, detail="it contains no key of the form QK-XXXX-…")
    return keys
