"""Keeps a restore from reviving the access that was revoked after its recovery point.

A restored user gets only what it had both at that point and at the end of the backups. Nothing is added from the later
state, because an intruder may have made it. The plan lists the differences, without any secret, and sends them to all
nodes. They therefore agree, even if one of them finishes days later from another copy of the repository.
"""

import copy
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from quiesce.errors import ArchiveGap, ChangesNotArchived, DamagedObject, SeveralClusters, UnknownSnapshot
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.records.changes import ChangePosition
from quiesce.v1.access_pb2 import Role
from quiesce.v1.node_pb2 import RevokedAccess, UserRevocation
from quiesce.v1.users_pb2 import User
from quiesce_core.repository.archive.history import ChangeRange
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.search import read_account_changes
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window, get_snapshot_position
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.users import lacks_accounts_key, read_user_table
from quiesce_core.schema.accounts import TOKEN_ID_CHARACTERS, combine_rights
from quiesce_core.schema.grants import find_grant
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest

# By user name.
_Accounts = dict[str, Account]
_ARCHIVE_ERRORS = (DamagedObject, ChangesNotArchived, ArchiveGap)


class _TimelineEnd(NamedTuple):
    """The newest accounts of a timeline, or None if none are readable. See `RevokedAccess` for the other fields."""

    accounts: _Accounts | None
    time_ms: int
    is_current: bool


def find_revoked_access(repository: Repository, snapshot: Manifest, until: ChangePosition | None) -> RevokedAccess:
    """Return what the users of a recovery point have lost since, as far as the repository shows.

    Later damage must not prevent a restore, so it only makes the result incomplete. Raises RepositoryUnusable.
    """
    window = compute_window(repository)
    timeline = window.get_timeline(snapshot.timeline_id)
    position = until or get_snapshot_position(snapshot)
    successors = list(_find_successors(window, snapshot))
    if not successors and timeline.end <= position:
        end = _read_end(timeline, snapshot, position, accounts={})
        return RevokedAccess(known_until_ms=end.time_ms, is_current=end.is_current)
    try:
        accounts = _read_snapshot_accounts(repository, snapshot)
        _replay_accounts(accounts, ChangeRange(timeline.archive, get_snapshot_position(snapshot), position))
    except _ARCHIVE_ERRORS:
        # The restore needs the same objects, and reports their damage with a remedy.
        return RevokedAccess()

    ends = [_read_end(timeline, snapshot, position, accounts)]
    for successor, fork in successors:
        end = _read_end(successor, successor.snapshots[-1], ChangePosition(0), None)
        inherited = _read_inherited_accounts(timeline, fork, position) if fork < position else None
        if inherited is not None and end.accounts is not None:
            end = end._replace(accounts=_merge_branches(inherited, accounts, end.accounts))
        ends.append(end)
    revoked = RevokedAccess(
        known_until_ms=max(end.time_ms for end in ends), is_current=all(end.is_current for end in ends)
    )
    database_ids = {database.name: database.id for database in snapshot.databases}
    later_states = [end.accounts for end in ends if end.accounts is not None]
    for name, account in sorted(accounts.items()):
        revocation = UserRevocation(user=name)
        for later_accounts in later_states:
            _add_differences(revocation, account, later_accounts.get(name), database_ids, revoked.known_until_ms)
        if revocation != UserRevocation(user=name):
            revoked.users.append(revocation)
    return revoked


def revoke_access(accounts: Sequence[Account], revoked: RevokedAccess) -> list[Account]:
    """Remove the revoked access from the accounts, in place. Return the accounts that were not deleted."""
    revocations = {revocation.user: revocation for revocation in revoked.users}
    remaining = []
    for account in accounts:
        user = account.user
        revocation = revocations.get(user.name, UserRevocation())
        if revocation.deleted:
            continue
        remaining.append(account)
        if revocation.password:
            account.password_hash = ""
        tokens = [token for token in user.tokens if token.id[:TOKEN_ID_CHARACTERS] not in revocation.token_ids]
        del user.tokens[:]
        user.tokens.extend(tokens)
        if revocation.HasField("remaining"):
            for field in ("roles", "databases", "grants", "locked"):
                user.ClearField(field)
            user.MergeFrom(revocation.remaining)
    return remaining


# --- the accounts at the end of the backups


def _find_successors(window: RecoveryWindow, snapshot: Manifest) -> Iterator[tuple[Timeline, ChangePosition]]:
    """Yield the timelines of the clusters that have replaced a snapshot's cluster, and the position they inherited."""
    try:
        history = LineageRule(window).select_timelines(snapshot.cluster_name)
    except SeveralClusters, UnknownSnapshot, DamagedObject:
        # A test restore must not take access away, so only a promotion counts if the history is ambiguous.
        history = [
            timeline
            for timeline in window.timelines.values()
            if timeline.snapshots and _has_taken_over(timeline.snapshots[-1], snapshot.cluster_id)
        ]
    for timeline in history:
        ancestors = timeline.snapshots[-1].ancestors
        indexes = [ancestor.index for ancestor in ancestors if ancestor.cluster_id == snapshot.cluster_id]
        if indexes and not window.is_abandoned(timeline):
            yield timeline, ChangePosition(indexes[0])


def _has_taken_over(manifest: Manifest, cluster_id: str) -> bool:
    return any(takeover.cluster_id == cluster_id for takeover in Lineage.from_manifest(manifest).list_takeovers())


def _read_end(timeline: Timeline, base: Manifest, position: ChangePosition, accounts: _Accounts | None) -> _TimelineEnd:
    """Advance the `accounts` at a position to the end of a timeline. `base` is a snapshot from the same log."""
    # After a rollback, a timeline can contain the snapshots of two logs.
    abandoned_ids = {snapshot_id for snapshot in timeline.snapshots for snapshot_id in snapshot.abandoned_snapshots}
    for snapshot in reversed(timeline.snapshots):
        is_same_log = (snapshot.snapshot_id in abandoned_ids) == (base.snapshot_id in abandoned_ids)
        if get_snapshot_position(snapshot) <= position or not _has_readable_users(snapshot):
            continue
        if is_same_log and timeline.build_base(snapshot) is not None:
            with suppress(DamagedObject):
                accounts = _read_snapshot_accounts(timeline.archive.repository, snapshot)
                base = snapshot
                position = get_snapshot_position(snapshot)
                break

    time_ms = base.log_position.time_ms
    logs_users = base.user_table is not None and base.user_table.changes_logged
    if accounts is None or not logs_users or timeline.build_base(base) is None:
        return _TimelineEnd(accounts, time_ms, is_current=False)

    accounts = dict(accounts)
    spans = [span for span in timeline.coverage.spans if span.until >= position]
    is_current = bool(spans) and spans[0].after <= position
    # Each change contains a whole account, so the changes after a gap still count.
    for span in spans:
        try:
            timeline.archive.refuse_gap(span)
            _replay_accounts(accounts, ChangeRange(timeline.archive, max(span.after, position), span.until))
        except _ARCHIVE_ERRORS:
            is_current = False
        if is_current:
            time_ms = span.until_ms
    return _TimelineEnd(accounts, time_ms, is_current)


def _read_inherited_accounts(timeline: Timeline, fork: ChangePosition, until: ChangePosition) -> _Accounts | None:
    """Return the accounts at a fork or, if they are lost, in the next snapshot up to `until`. None if there is none.

    The successor cannot have inherited any access that is newer than that snapshot.
    """
    snapshots = [snapshot for snapshot in timeline.snapshots if _has_readable_users(snapshot)]
    earlier = [snapshot for snapshot in snapshots if get_snapshot_position(snapshot) <= fork]
    later = [snapshot for snapshot in snapshots if fork < get_snapshot_position(snapshot) <= until]
    for snapshot in earlier[-1:] + later:
        with suppress(*_ARCHIVE_ERRORS):
            accounts = _read_snapshot_accounts(timeline.archive.repository, snapshot)
            if (start := get_snapshot_position(snapshot)) < fork:
                _replay_accounts(accounts, ChangeRange(timeline.archive, start, fork))
            return accounts
    return None


def _has_readable_users(snapshot: Manifest) -> bool:
    return snapshot.user_table is not None and not lacks_accounts_key(snapshot)


def _read_snapshot_accounts(repository: Repository, snapshot: Manifest) -> _Accounts:
    return {account.user.name: account for account in read_user_table(repository, snapshot)}


def _replay_accounts(accounts: _Accounts, changes: ChangeRange) -> None:
    """Apply the archived changes to the accounts, in place. A change without its secret may be a revocation."""
    with closing(read_account_changes(changes)) as account_changes:
        for change in account_changes:
            if change.secret:
                accounts[change.name] = Account.FromString(change.secret)
            else:
                accounts.pop(change.name, None)


# --- the differences between two accounts


def _merge_branches(inherited: _Accounts, restored: _Accounts, later: _Accounts) -> _Accounts:
    """Return the `later` accounts of a successor, plus what the `restored` accounts gained after it had branched off.

    The successor never had those users, tokens and rights, so their absence is no revocation.
    """
    merged = {}
    for name, account in restored.items():
        base = inherited.get(name)
        if base is None or base.user.created_ms != account.user.created_ms:
            merged[name] = account
        elif name in later:
            result = merged[name] = copy.deepcopy(later[name])
            is_password_revoked = result.password_hash != base.password_hash == account.password_hash
            if not is_password_revoked:
                result.password_hash = account.password_hash
            base_ids = {token.id for token in base.user.tokens}
            result.user.tokens.extend(token for token in account.user.tokens if token.id not in base_ids)
            _merge_rights(result.user, base.user, account.user)
    return merged


def _merge_rights(later: User, base: User, restored: User) -> None:
    """Give `later` the restored rights, in place, wherever the successor has not changed the inherited ones."""
    if later.roles == base.roles:
        later.roles[:] = restored.roles
    if later.locked == base.locked:
        later.locked = restored.locked
    if later.databases == base.databases and later.grants == base.grants:
        later.databases[:] = restored.databases
        del later.grants[:]
        later.grants.extend(restored.grants)
    elif later.databases and base.databases:
        # These need no grants, because `_restrict_databases` then keeps the restored ones.
        later.databases.extend(sorted(set(restored.databases).difference(base.databases, later.databases)))


def _add_differences(
    revocation: UserRevocation, account: Account, later: Account | None, database_ids: Mapping[str, int], now_ms: int
) -> None:
    """Add what an account has lost in a later state. `database_ids` has the restored databases, by name."""
    if later is None or later.user.created_ms != account.user.created_ms:
        revocation.deleted = True
        return
    if account.password_hash not in ("", later.password_hash):
        revocation.password = True

    later_ids = {token.id for token in later.user.tokens}
    for token in account.user.tokens:
        public_id = token.id[:TOKEN_ID_CHARACTERS]
        # Each login removes the user's expired tokens, which is no revocation.
        has_expired = 0 < token.expires_ms <= now_ms
        if token.id not in later_ids and not has_expired and public_id not in revocation.token_ids:
            revocation.token_ids.append(public_id)

    user = revocation.remaining if revocation.HasField("remaining") else account.user
    current = User(roles=user.roles, databases=user.databases, grants=user.grants, locked=user.locked)
    remaining = copy.deepcopy(current)
    remaining.roles[:] = _intersect_roles(user.roles, later.user.roles)
    remaining.locked = user.locked or later.user.locked
    if later.user.databases:
        _restrict_databases(remaining, later.user, database_ids)
    if remaining != current:
        revocation.remaining.CopyFrom(remaining)


def _intersect_roles(roles: Sequence[Role.ValueType], later_roles: Sequence[Role.ValueType]) -> list[Role.ValueType]:
    """Return roles that grant only the common rights, so that a reader who has become a writer stays a reader."""
    rights = combine_rights(roles)
    common_rights = rights & combine_rights(later_roles)
    if common_rights == rights:
        return list(roles)
    return [role for role in dict.fromkeys((*roles, *later_roles)) if combine_rights([role]) <= common_rights]


def _restrict_databases(user: User, later: User, database_ids: Mapping[str, int]) -> None:
    """Remove the databases that a later state of the user lacks, in place."""
    names = []
    grants = []
    for name in user.databases or later.databases:
        grant = find_grant(user, name)
        later_grant = find_grant(later, name)
        later_ids = set(later_grant.database_ids if later_grant else ())
        ids = set(grant.database_ids if grant else ())
        if name not in later.databases or (ids and later_ids and ids.isdisjoint(later_ids)):
            continue
        # An unbound grant would open the restored database, even if the user has moved to another with its name.
        has_moved = not ids and later_ids and name in database_ids and database_ids[name] not in later_ids
        if has_moved or not user.databases:
            grant = later_grant
        names.append(name)
        if grant is not None and grant not in grants:
            grants.append(grant)
    if not names:
        # An empty list would mean all databases.
        user.locked = True
        return
    sorted_grants = sorted(map(copy.deepcopy, grants), key=lambda grant: grant.database)
    user.databases[:] = names
    del user.grants[:]
    user.grants.extend(sorted_grants)
