"""What `quiesce restore` prints: its plan, and which parts of the old cluster are restored and which are not."""

import shlex
from typing import Any

from quiesce.records.recovery_target import format_point
from quiesce.text import escape_to_single_line, format_amount, format_protection, format_time
from quiesce.v1.node_pb2 import NodeStatus, RestorePlan, UserRevocation
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.source.point import print_origin
from quiesce_coordinator.jobs.restore_texts import describe_partial_cluster
from quiesce_core.repository.keys.accounts_key import ACCOUNTS_KEY_FILE, get_accounts_key_path
from quiesce_core.snapshot.manifest import NO_DIGEST, DatabaseSummary, Manifest, UserTableSummary, decode_manifest
from quiesce_core.snapshot.omissions import NEVER_INCLUDED, describe_omissions

_OWN_FILES = "configuration files, certificates and keys"


def print_plan(output: Output, plan: RestorePlan, member_count: int) -> None:
    """Print what the user should know before the restore starts: its recovery point, and why it was chosen."""
    if plan.finished_node_ids:
        state = describe_partial_cluster(plan.finished_node_ids, member_count)
        output.print_message(f"Continuing the earlier restore from snapshot {plan.snapshot_id}. {state}.")
        output.print_message("All nodes need the same data, so its recovery point is kept even if a later one exists.")
    if plan.omits_later_changes:
        output.print_message(
            "Warning: this leaves out the changes archived after the snapshot. To include them, use `--at end`."
        )
    print_origin(output, plan.origin, plan.point if plan.HasField("point") else None)
    if plan.newer_repository:
        output.print_message(f"Warning: {_describe_newer_repository(plan)}")


def _describe_newer_repository(plan: RestorePlan) -> str:
    name = plan.newer_repository
    return (
        f"this repository lags behind repository {name}, which has data up to "
        f"{format_time(plan.newer_repository_end_ms)}. To restore that data, use "
        f"`--at end --repository {shlex.quote(name)}`."
    )


def describe_cluster_after_failure(statuses: list[NodeStatus], member_count: int) -> str:
    """Describe the new cluster after a failed restore. `statuses` includes only the reachable nodes."""
    finished_ids = [status.node_id for status in statuses if status.cluster_id]
    waiting_count = len(statuses) - len(finished_ids)
    if len(finished_ids) == member_count:
        return "All nodes have finished, and the new cluster is running. Check it with `quiesce status`."

    has_confirmed_quorum = 2 * len(finished_ids) > member_count
    # Unreachable nodes may have finished too.
    may_have_quorum = 2 * (member_count - waiting_count) > member_count
    if may_have_quorum and not has_confirmed_quorum:
        state = "This machine cannot reach every node, but the new cluster may be running. Check with `quiesce status`"
    elif finished_ids:
        state = describe_partial_cluster(finished_ids, member_count)
    else:
        state = "The restore did not finish, and the new cluster is not running"
    return (
        f"{state}. Do not wipe the nodes. They keep their downloads, as far as they have free space. Run the same "
        "command again to continue."
    )


class RestoreSummary:
    """The result of a restore, or of its dry run. `restored` describes the state after any archived changes."""

    def __init__(
        self, request: RestoreSnapshotRequest, plan: RestorePlan, restored: Manifest | None, *, dry_run: bool
    ) -> None:
        self.request = request
        self.plan = plan
        self.dry_run = dry_run
        self.snapshot = decode_manifest(plan.manifest)
        self.manifest = restored or self.snapshot
        self.point = plan.point if plan.HasField("point") else None

    def to_json(self) -> dict[str, Any]:
        """Return the fields for `--output json`. `users` and `tokens` are counts, or None if they are left out."""
        user_table = self._get_user_table()
        return {
            "snapshot_id": self.manifest.snapshot_id,
            # A dry run does not merge archived changes, so the resulting content id may be unknown.
            "content_id": None if self.manifest.content_id == NO_DIGEST else self.manifest.content_id,
            "point": self.point,
            "origin": self.plan.origin,
            "protection": self.plan.protection,
            "dry_run": self.dry_run,
            "staging": self.plan.staging,
            "records": self._count_records(),
            "databases": [database.name for database in self._list_databases()],
            "users": user_table.user_count if user_table else None,
            "tokens": user_table.token_count if user_table else None,
            "policies": self._list_policy_names(),
            "left_out": [*self._list_omissions(), *NEVER_INCLUDED.values(), _OWN_FILES],
            "warnings": self._list_warnings(),
            "newer_repository": self.plan.newer_repository or None,
        }

    def format_headline(self) -> str:
        """Return the beginning of the first sentence, without a full stop."""
        action = "Dry run, nothing was written. Would restore" if self.dry_run else "Restored"
        source = format_point(self.point) if self.point else f"snapshot {self.snapshot.snapshot_id}"
        return f"{action} {source}: {format_amount(self._count_records(), 'records')}"

    def format_lines(self) -> list[str]:
        """Return the lines that list the restored data, the omitted data, and the warnings."""
        restored_parts = [
            f"database `{database.name}`: {format_amount(database.records, 'records')}"
            for database in self._list_databases()
        ]
        if user_table := self._get_user_table():
            restored_parts.append(f"{format_user_counts(user_table)}, with their roles and passwords")
        return [
            "To be restored:" if self.dry_run else "Restored:",
            *(f"  {escape_to_single_line(text)}" for text in restored_parts or ["nothing"]),
            self._format_policies(),
            f"The audit log, past jobs, {_OWN_FILES} are never backed up. Use `--output json` for details.",
            *(f"Left out: {escape_to_single_line(text)}" for text in self._list_omissions()),
            *(f"Warning: {text}" for text in self._list_warnings()),
        ]

    def format_protection(self) -> str:
        """Return the line about the encryption and the locks of the repository that was read."""
        protection = self.plan.protection
        return f"Protection of the repository: {format_protection(protection.encrypted, protection.lock_days)}."

    def _get_user_table(self) -> UserTableSummary | None:
        return self.manifest.user_table if self.plan.with_users else None

    def _list_databases(self) -> list[DatabaseSummary]:
        excluded_names = self.request.exclusions.databases
        return [database for database in self.manifest.databases if database.name not in excluded_names]

    def _count_records(self) -> int:
        return sum(database.records for database in self._list_databases())

    def _list_policy_names(self) -> list[str]:
        return [policy.name for policy in self.snapshot.policies or []]

    def _format_policies(self) -> str:
        """Describe the restored backup policies and how to resume them. For a standby, describe its state instead."""
        if self.plan.standby_promoted:
            return "The standby has since been promoted, so the cluster accepts writes."
        if self.request.standby:
            return (
                "As a standby, the cluster follows the archive and rejects writes. `quiesce status` shows its lag.\n"
                "Unless this is a test, run `quiesce standby expect` on the primary so that it monitors this standby."
            )
        if self.snapshot.policies is None:
            return "The snapshot does not contain the old cluster's backup policies. You need to recreate them."
        if not self.snapshot.policies:
            return "The old cluster had no policies."

        names = escape_to_single_line(", ".join(self._list_policy_names()))
        if self.dry_run:
            return f"Policies to be restored (paused): {names}."
        resume_commands = (
            f"quiesce policies update {escape_to_single_line(shlex.quote(name))} --resume"
            for name in self._list_policy_names()
        )
        return (
            f"Policies restored (paused): {names}.\n"
            f"Check their repositories, then resume them: {' && '.join(resume_commands)}"
        )

    def _list_omissions(self) -> list[str]:
        """List the data that this particular restore omits. Unlike what no backup includes, it may require action."""
        exclusions = self.request.exclusions
        texts = [f"database `{name}` (--without-database)" for name in exclusions.databases]
        texts += [f"index `{name}` (--without-index)" for name in exclusions.indexes]
        if not self.manifest.complete:
            texts.append("the old cluster's other databases, because the backup included only selected databases")
        if self.manifest.user_table is not None and not self.plan.with_users:
            texts.append(self._describe_omitted_users(self.manifest.user_table))
        if revocations := self.plan.revoked_access.users:
            texts.append(
                f"access that was revoked later: {'; '.join(map(_describe_revocation, revocations))}. If you are "
                'locked out, see "Get in with the cluster\'s keys" in docs/guide/security.md'
            )
        if self.point is not None:
            snapshot_time = format_time(self.snapshot.log_position.time_ms)
            texts.append(f"any policy changes made after the snapshot ({snapshot_time})")
        return [*texts, *describe_omissions(self.manifest)]

    def _describe_omitted_users(self, user_table: UserTableSummary) -> str:
        if user_table.key_id and not (self.plan.staging or self.request.exclusions.users):
            return (
                f"users, with their passwords and tokens, because {get_accounts_key_path()} lacks their key. Add the "
                f"key from the `{ACCOUNTS_KEY_FILE}` that `quiesce up` used, and restore again. Or create new users: "
                "quiesce users create --help"
            )
        reason = "staging" if self.plan.staging else "--without-users"
        return f"users, with their passwords and tokens ({reason}). Create new ones: quiesce users create --help"

    def _list_warnings(self) -> list[str]:
        """Return warnings about users who could not be restored, and about revocations that the restore cannot know."""
        user_table = self._get_user_table()
        if user_table is None:
            return []
        warnings = []
        if user_table.lost_users:
            warnings.append(
                f"these users could not be restored: {escape_to_single_line(', '.join(user_table.lost_users))}. Their "
                "latest changes passed through an unencrypted repository, which stores passwords and tokens only with "
                "an accounts key. That key is missing, or none was used. "
                "Recreate the users, or restore from another encrypted repository."
            )

        revoked = self.plan.revoked_access
        # A standby goes on to apply the later changes.
        if user_table.user_count and not (revoked.is_current or self.request.standby):
            # Early versions did not archive the changes to users.
            point_ms = self.point.time_ms if self.point and user_table.changes_logged else 0
            known_until_ms = max(revoked.known_until_ms, point_ms, self.snapshot.log_position.time_ms)
            warnings.append(
                f"revocations are applied up to {format_time(known_until_ms)}. Later revocations are lost: "
                "revoked tokens, old passwords, and deleted or locked users work again. "
                "Check `quiesce users` and `quiesce users tokens`."
            )
        return warnings


def _describe_revocation(revocation: UserRevocation) -> str:
    """Return a string such as "the password and 2 tokens of `ada`"."""
    if revocation.deleted:
        return f"user `{revocation.user}`"
    parts = []
    if revocation.password:
        parts.append("the password")
    if revocation.token_ids:
        parts.append(format_amount(len(revocation.token_ids), "tokens"))
    if revocation.HasField("remaining"):
        parts.append("all rights (locked)" if revocation.remaining.locked else "some rights")
    return f"{' and '.join(parts)} of `{revocation.user}`"


def format_user_counts(user_table: UserTableSummary) -> str:
    """Return a string such as `2 users and 1 token`."""
    return f"{format_amount(user_table.user_count, 'users')} and {format_amount(user_table.token_count, 'tokens')}"
