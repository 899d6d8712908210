"""The user table of a snapshot: users, roles, and the hashes of passwords and tokens.

It is always encrypted, by the repository or with the accounts key. It is a separate object, so that the hashes never
end up in a manifest, message or log. Format: docs/formats/snapshot.md, "User table".
"""

from collections.abc import Collection, Iterable

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from quiesce.errors import FileUnusable, SnapshotTooLarge
from quiesce.internal.v1.peer_pb2 import Account, UserTable
from quiesce.v1.changes_pb2 import AccountChange
from quiesce_core.repository.keys.accounts_key import (
    ACCOUNTS_KEY_FILE,
    AccountsKey,
    get_accounts_key_path,
    read_accounts_key_for_backup,
    read_accounts_keys,
)
from quiesce_core.repository.repository import Repository, get_user_table_name
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import MAX_USER_TABLE_BYTES, Manifest, SnapshotContent, UserTableSummary

_MAGIC = b"QUT\x01"
# The object's own name cannot be authenticated, because it is the digest of the ciphertext.
_ENCRYPTION_NAME = "users"


def put_user_table(
    repository: Repository, accounts: Iterable[Account], excluded_names: Collection[str] = ()
) -> UserTableSummary | None:
    """Store the accounts as a user table, and return its manifest entry, or None if no key would encrypt it.

    The table is named after its digest. If that name is in `excluded_names`, a nonce is added to change it.

    Raises:
        SnapshotTooLarge: the table exceeds the size that readers accept.
        RepositoryFull, RepositoryUnusable: it could not be written.
    """
    key = None if repository.encrypted else read_accounts_key_for_backup()
    if not repository.encrypted and key is None:
        return None
    table = UserTable(accounts=sorted(accounts, key=lambda account: account.user.name))
    while True:
        data = _MAGIC + table.SerializeToString(deterministic=True)
        if key is not None:
            data = key.encrypt(_ENCRYPTION_NAME, data)
        digest = compute_digest(data).hex()
        name = storage.format_user_table_name(digest, has_accounts_key=key is not None)
        if name not in excluded_names:
            break
        # The nonce is deterministic, so that later snapshots arrive at the same name and share the object.
        table.nonce = bytes.fromhex(digest)
    if len(data) > MAX_USER_TABLE_BYTES:
        raise SnapshotTooLarge(object="user table", size=len(data), limit=MAX_USER_TABLE_BYTES)
    repository.put_content_addressed(name, data)
    return UserTableSummary(
        digest,
        len(data),
        len(table.accounts),
        _count_tokens(table.accounts),
        changes_logged=True,
        key_id=key.id.hex() if key else "",
    )


def _count_tokens(accounts: Iterable[Account]) -> int:
    return sum(len(account.user.tokens) for account in accounts)


def lacks_accounts_key(manifest: SnapshotContent) -> bool:
    """Return whether a snapshot's user table needs an accounts key that this process does not have."""
    summary = manifest.user_table
    return summary is not None and bool(summary.key_id) and _find_key(summary) is None


def _find_key(summary: UserTableSummary) -> AccountsKey | None:
    return next((key for key in read_accounts_keys() if key.id.hex() == summary.key_id), None)


def verify_user_table(repository: Repository, manifest: SnapshotContent) -> None:
    """Raise DamagedObject if a snapshot's user table is damaged. Without its key, only the digest is checked."""
    if manifest.user_table is not None and lacks_accounts_key(manifest):
        _read_object(repository, manifest.user_table)
    else:
        read_user_table(repository, manifest)


def _read_object(repository: Repository, summary: UserTableSummary) -> bytes:
    return repository.get_verified(get_user_table_name(summary), summary.digest, summary.size)


def read_user_table(repository: Repository, manifest: SnapshotContent) -> list[Account]:
    """Return the accounts of a snapshot, sorted by name. The list is empty if the snapshot has no user table.

    Raises:
        DamagedObject: the user table is missing or corrupt.
        FileUnusable: the accounts key is missing. See `lacks_accounts_key`.
    """
    summary = manifest.user_table
    if summary is None:
        return []
    name = get_user_table_name(summary)
    data = _read_object(repository, summary)
    if summary.key_id:
        key = _find_key(summary)
        if key is None:
            detail = (
                f"it lacks the key for the users of snapshot {manifest.snapshot_id}. Add the key from the "
                f"`{ACCOUNTS_KEY_FILE}` that `quiesce up` used, or add `exclude_users=True` to skip the users"
            )
            raise FileUnusable(file=get_accounts_key_path(), detail=detail)
        data = key.decrypt(_ENCRYPTION_NAME, data) or b""
    if not data.startswith(_MAGIC):
        raise repository.build_damage_error(name, "it is not a user table")
    try:
        return list(UserTable.FromString(data.removeprefix(_MAGIC)).accounts)
    except DecodeError as error:
        raise repository.build_damage_error(name, error) from error


def read_changed_accounts(
    repository: Repository, manifest: Manifest, last_changes: Collection[AccountChange]
) -> tuple[list[Account], Manifest]:
    """Apply each user's latest change to a snapshot's accounts. Return them, and a manifest with updated counts.

    `change.secret` holds the new account, unless it was erased or its accounts key is missing.
    Such a user is dropped and listed in `lost_users`, because the change may have been a revocation. If the
    snapshot has no user table, no accounts are returned.

    Raises the errors of `read_user_table`.
    """
    accounts = read_user_table(repository, manifest)
    if manifest.user_table is None or not last_changes:
        return accounts, manifest
    changed_names = {change.name for change in last_changes}
    accounts = [account for account in accounts if account.user.name not in changed_names]
    accounts += (Account.FromString(change.secret) for change in last_changes if change.secret)
    lost_users = tuple(sorted(change.name for change in last_changes if not (change.secret or change.deleted)))
    manifest = replace(manifest, user_table=replace(manifest.user_table, lost_users=lost_users))
    return sorted(accounts, key=lambda account: account.user.name), update_user_counts(manifest, accounts)


def update_user_counts(manifest: Manifest, accounts: Collection[Account]) -> Manifest:
    """Return a manifest whose user table, if it has one, counts these accounts and their tokens."""
    if manifest.user_table is None:
        return manifest
    summary = replace(manifest.user_table, user_count=len(accounts), token_count=_count_tokens(accounts))
    return replace(manifest, user_table=summary)
