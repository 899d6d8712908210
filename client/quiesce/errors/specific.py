"""The classes with which programs catch a single row of `quiesce.reasons`.

A row needs a class here if a public docstring lists it under "Raises". The row of the same name defines the message,
the status and the fields. Our code raises the error through that row, so that mypy checks the fields.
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
    """The token id matches no token of the user, or several."""


class AuditLogChanged(QuiesceError):
    """The audit log has failed its integrity check."""


# --- data


class RecordTooLarge(NotApplied):
    """A record exceeds the size limit."""


class PositionTaken(NotApplied):
    """The position that was requested for a new record is not free."""


class InvalidEdge(NotApplied):
    """An end of an edge is missing, is not a vertex, or cannot list the edge."""


class UnknownVertexKey(NotApplied):
    """An end of a new edge was given by a unique key that no record has."""


class EdgeFieldChanged(NotApplied):
    """A write would change the list of edges in a vertex without changing the edges themselves."""


class VertexHasEdges(NotApplied):
    """A vertex cannot be deleted while it has edges."""


class UnknownIndex(NotApplied):
    """The database has no index with this name."""


class UnknownRecordCluster(NotApplied):
    """The database has no such record cluster."""


class ChangeLogOff(NotApplied):
    """A watch needs the change log, which only a continuous policy turns on."""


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
    """The wait for a job has timed out. The job continues."""


class UnknownPolicy(NotApplied):
    """The policy does not exist."""


class PolicyExists(NotApplied):
    """A policy with this name already exists."""


class DrillFailed(QuiesceError):
    """A restore drill could not restore or verify its snapshot."""


class DrillRunning(NotApplied):
    """Another restore drill is running."""


class NoSpaceForDrill(QuiesceError):
    """There is not enough free space for a restore drill."""


class SpoolFull(QuiesceError):
    """The coordinator has no room for the file of another import or export."""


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
    """The repository contains several lineages, and the request must choose one."""


class RepositoryChanged(RepositoryUnusable):
    """The repository at this address is not the one that was used before."""


class NoArchive(QuiesceError):
    """The repository has no archived changes of this cluster."""


class ArchiveBehind(QuiesceError):
    """The requested changes have not been archived yet."""


class ArchiveGap(QuiesceError):
    """The archive lacks the changes of a period that the request needs."""


class OutsideRecoveryWindow(QuiesceError):
    """The requested point in time cannot be restored."""


class HistoryTimeout(QuiesceError):
    """A search in the archive has timed out."""


# --- restores, recoveries and undo


class RestoreDiffers(NotApplied):
    """An incomplete earlier restore had a different recovery point or different options."""


class RestoreIncomplete(QuiesceError):
    """A restore has stopped partway. Repeat it to finish it."""


class RestoreNodeUnreachable(NotApplied):
    """The coordinator cannot reach a node of the new cluster."""


class RecoveryRefused(NotApplied):
    """The recovery cannot run now."""


class RecoveryCancelled(QuiesceError):
    """The recovery was cancelled before it changed anything."""


class RecoveryInterrupted(QuiesceError):
    """The recovery was interrupted before it changed anything."""


class RecoveryUnfinished(QuiesceError):
    """The recovery has stopped, and may have written some or all of its records."""


class RecoveryTargetExists(DatabaseExists):
    """The database that the recovery would create already exists."""


class PartOfOtherDatabase(NotApplied):
    """A partial recovery is impossible, because its record ids could now belong to other records."""


class RecordsConflict(NotApplied):
    """The records to recover conflict with the current data."""


class AtomicWriteContended(NotApplied):
    """Concurrent writes keep a recovery from writing its records atomically."""


class UnknownStatement(QuiesceError):
    """The archive has no statement with this id."""


class AmbiguousStatement(QuiesceError):
    """Several archived statements have this id."""


class UndoConflict(NotApplied):
    """The undo conflicts with later changes."""


class SchemaChangeNotUndone(NotApplied):
    """The statement has changed the schema, which an undo cannot revert."""
