"""Exception classes that let applications catch individual errors from `quiesce.reasons`.

An error needs a class here if a public docstring lists it under "Raises". The `Reason` of the same name defines its
message, status and fields. Our own code creates the error through that `Reason`, so that mypy checks the fields.
"""

from quiesce.errors.base import QuiesceError
from quiesce.errors.common import DatabaseExists, NotApplied, RepositoryUnusable, UnknownDatabase

# --- connections, users and the audit log


class EarlierWriteOpen(NotApplied):
    """A read timed out while it waited for the outcome of an earlier write of the same client."""


class PlainTextRefused(NotApplied):
    """The connection to another machine would not be encrypted."""


class SecretWithoutTls(NotApplied):
    """A token or a password would be sent without TLS."""


class LogInFailed(NotApplied):
    """The user does not exist or is locked, or the password is wrong."""


class TooManyLogIns(NotApplied):
    """The rate limit for logins was exceeded."""


class UnknownUser(NotApplied):
    """The user does not exist."""


class UserExists(NotApplied):
    """A user with this name already exists."""


class UnknownToken(NotApplied):
    """The token id does not match exactly one of the user's tokens."""


class AuditLogChanged(QuiesceError):
    """The audit log failed its integrity check."""


# --- data


class RecordTooLarge(NotApplied):
    """A record exceeds the size limit."""


class PositionTaken(NotApplied):
    """The position that was requested for a new record is not free."""


class InvalidEdge(NotApplied):
    """An edge endpoint is missing, is not a vertex, or cannot store the link to the edge."""


class UnknownVertexKey(NotApplied):
    """No record matches the unique key that was specified as the endpoint of a new edge."""


class EdgeFieldChanged(NotApplied):
    """A write would change the list of edges in a vertex without changing the edges themselves."""


class VertexHasEdges(NotApplied):
    """A vertex cannot be deleted while it has edges."""


class UnknownIndex(NotApplied):
    """The database has no index with this name."""


class UnknownRecordCluster(NotApplied):
    """The database has no such record cluster."""


class ChangeLogOff(NotApplied):
    """A watch requires the change log, which is enabled only by a policy with continuous backup."""


class DatabaseReplaced(NotApplied):
    """The database was replaced while it was in use."""


# --- nodes and standby clusters


class UnknownNode(QuiesceError):
    """The cluster has no node with this id."""


class NodeIdTaken(QuiesceError):
    """The node id is in use, or was used before."""


class MembershipChangeRefused(QuiesceError):
    """A node cannot be added or removed in the current state of the cluster."""


class RoleChangeRefused(NotApplied):
    """The cluster cannot become a primary or a standby in its current state."""


class StandbyNotReady(NotApplied):
    """The standby has not caught up with the primary."""


class StandbyObsolete(NotApplied):
    """Promoting this standby could leave two clusters that accept writes."""


class StandbyWasPromoted(NotApplied):
    """The cluster must not accept writes, because its standby has taken over."""


class SwitchoverNotReady(NotApplied):
    """The primary was not demoted, because a standby may be unable to take over."""


# --- jobs and policies


class UnknownJob(QuiesceError):
    """The job does not exist, or is no longer in the history."""


class JobStillRunning(QuiesceError):
    """Waiting for a job timed out. The job is still running."""


class UnknownPolicy(NotApplied):
    """The policy does not exist."""


class PolicyExists(NotApplied):
    """A policy with this name already exists."""


class DrillFailed(QuiesceError):
    """A restore drill could not restore or verify its snapshot."""


class BackupRunning(NotApplied):
    """Another backup is running, and the request cannot or must not wait for it."""


class RetentionNotConfirmed(NotApplied):
    """A change of a policy would give up backups, and was not confirmed."""


class DrillRunning(NotApplied):
    """Another restore drill is running."""


class NoSpaceForDrill(QuiesceError):
    """There is not enough free space for a restore drill."""


class SpoolFull(QuiesceError):
    """The coordinator has no capacity for another import or export file."""


# --- snapshots and the archive


class SnapshotPinned(NotApplied):
    """A pinned snapshot cannot be deleted."""


class LastSnapshot(NotApplied):
    """Deleting the snapshot would leave too few complete snapshots."""


class SnapshotBeingRemoved(QuiesceError):
    """The snapshot is being deleted."""


class SnapshotReadOnly(NotApplied):
    """A statement tried to change a snapshot."""


class DatabaseNotInSnapshot(UnknownDatabase):
    """The snapshot does not contain the database."""


class IndexNotInSnapshot(NotApplied):
    """An index cannot be queried in a snapshot."""


class NotInSnapshot(NotApplied):
    """The snapshot does not contain the requested part of the database."""


class SeveralClusters(QuiesceError):
    """The repository contains backups of several lineages, and the request must specify which one to use."""


class RepositoryChanged(RepositoryUnusable):
    """The repository at this address is not the one that was used before."""


class NoArchive(QuiesceError):
    """The repository contains no archived changes for this cluster."""


class ArchiveBehind(QuiesceError):
    """The requested changes have not been archived yet."""


class ArchiveGap(QuiesceError):
    """Changes that the request needs are missing from the archive."""


class OutsideRecoveryWindow(QuiesceError):
    """The requested point in time cannot be restored."""


class HistoryTimeout(QuiesceError):
    """An archive search timed out."""


# --- restores, recoveries and undo


class RestoreDiffers(NotApplied):
    """An incomplete earlier restore had a different recovery point or different options."""


class RestoreIncomplete(QuiesceError):
    """A restore stopped partway. Run it again to finish it."""


class RestoreNodeUnreachable(NotApplied):
    """The coordinator cannot reach a node of the new cluster."""


class RecoveryRefused(NotApplied):
    """The recovery cannot run now."""


class RecoveryCancelled(QuiesceError):
    """The recovery was cancelled before it changed anything."""


class RecoveryInterrupted(QuiesceError):
    """The recovery was interrupted before it changed anything."""


class RecoveryUnfinished(QuiesceError):
    """The recovery did not finish, and may have written some or all of its records."""


class RecoveryTargetExists(DatabaseExists):
    """The database that the recovery would create already exists."""


class PartOfOtherDatabase(NotApplied):
    """A partial recovery is impossible, because its record ids could now belong to other records."""


class RecordsConflict(NotApplied):
    """The records to recover conflict with the current data."""


class AtomicWriteContended(NotApplied):
    """Concurrent writes keep a recovery from writing its records atomically."""


class UnknownStatement(QuiesceError):
    """The archive contains no statement with this id."""


class AmbiguousStatement(QuiesceError):
    """Several archived statements have this id."""


class UndoConflict(NotApplied):
    """The undo conflicts with later changes."""


class SchemaChangeNotUndone(NotApplied):
    """The statement changed the schema, and schema changes cannot be undone."""
