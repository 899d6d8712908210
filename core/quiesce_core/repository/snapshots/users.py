"""The user table of a snapshot: users, roles, and the hashes of passwords and tokens.

It is stored only in encrypted repositories, and as a separate object, so that the hashes never end up in a
manifest, message or log. Format: docs/formats/snapshot.md, "User table".
"""

from collections.abc import Collection, Iterable

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from quiesce.errors import SnapshotTooLarge
from quiesce.internal.v1.peer_pb2 import Account, UserTable
from quiesce.v1.changes_pb2 import AccountChange
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import MAX_USER_TABLE_BYTES, Manifest, SnapshotContent, UserTableSummary

_MAGIC = b"QUT\x01"


def put_user_table(
    repository: Repository, accounts: Iterable[Account], excluded_names: Collection[str] = ()
) -> UserTableSummary | None:
    """Store the accounts as a user table, and return its manifest entry, or None if the repository is unencrypted.

    The table is named after its digest. If that name is in `excluded_names`, a nonce is added to change it.

    Raises:
        SnapshotTooLarge: the table exceeds the size that readers accept.
        RepositoryFull, RepositoryUnusable: it could not be written.
    """
    if not repository.encrypted:
        return None
    table = UserTable(accounts=sorted(accounts, key=lambda account: account.user.name))
    while True:
        data = _MAGIC + table.SerializeToString(deterministic=True)
        digest = compute_digest(data).hex()
        if storage.format_user_table_name(digest) not in excluded_names:
            break
        # The nonce is deterministic, so that later snapshots arrive at the same name and share the object.
        table.nonce = bytes.fromhex(digest)
    if len(data) > MAX_USER_TABLE_BYTES:
        raise SnapshotTooLarge(object="user table", size=len(data), limit=MAX_USER_TABLE_BYTES)
    repository.put_content_addressed(storage.format_user_table_name(digest), data)
    return UserTableSummary(digest, len(data), len(table.accounts), _count_tokens(table.accounts), changes_logged=True)


def _count_tokens(accounts: Iterable[Account]) -> int:
    return sum(len(account.user.tokens) for account in accounts)


def read_user_table(repository: Repository, manifest: SnapshotContent) -> list[Account]:
    """Return the accounts of a snapshot, sorted by name. The list is empty if the snapshot has no user table.

    Raises:
        DamagedObject: the user table is missing or corrupt.
    """
    summary = manifest.user_table
    if summary is None:
        return []
    name = storage.format_user_table_name(summary.digest)
    data = repository.get_verified(name, summary.digest, summary.size)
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

    `change.secret` holds the new account, but is missing if the change passed through an unencrypted repository.
    Such a user is dropped and listed in `lost_users`, because the change may have been a revocation. If the
    snapshot has no user table, no accounts are returned.

    Raises:
        DamagedObject: the user table is missing or corrupt.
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
