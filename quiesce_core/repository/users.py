"""The user table of a snapshot: users, roles, and the hashes of passwords and tokens.

Only an encrypted repository gets one. It is an object of its own, so that no manifest, message or log contains a hash.
Format: docs/formats/snapshot.md, "User table".
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from google.protobuf.message import DecodeError

from quiesce.errors import SnapshotTooLarge
from quiesce.v1.peer_pb2 import Account, UserTable
from quiesce_core.repository import storage
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import Manifest, UserTableSummary
from quiesce_core.snapshot.pages import MAX_TABLE_BYTES

_MAGIC = b"QUT\x01"


def put_user_table(
    repository: Repository, accounts: Iterable[Account], excluded_names: Collection[str] = ()
) -> UserTableSummary | None:
    """Store the accounts, and return the entry for the manifest. A plain repository gets nothing: return None.

    If the name of the object is in `excluded_names`, it gets another name.

    Raises:
        SnapshotTooLarge: readers would refuse the object.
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
        # Not random, so that the next snapshots find the same name.
        table.nonce = bytes.fromhex(digest)
    if len(data) > MAX_TABLE_BYTES:
        raise SnapshotTooLarge(object="user table", size=len(data), limit=MAX_TABLE_BYTES)
    repository.put_content_addressed(storage.format_user_table_name(digest), data)
    token_count = sum(len(account.user.tokens) for account in table.accounts)
    return UserTableSummary(digest, len(data), len(table.accounts), token_count)


def read_user_table(repository: Repository, manifest: Manifest) -> list[Account]:
    """Return the accounts of a snapshot, sorted by name. The list is empty if the snapshot has no user table.

    Raises:
        DamagedObject: the user table is missing or was changed.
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
