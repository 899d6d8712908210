"""Size, count and time limits that clients and servers share, and their gRPC options.

The limits bound the memory and time that one request or caller can consume. Each value is a maximum unless its comment
says otherwise. The comments are published in docs/reference/internal-limits.md.
"""

from collections.abc import Iterable, Sequence

from quiesce.v1.records_pb2 import LookupMatch, LookupRequest, Operation

MEBIBYTE = 1 << 20

# Size of a record body. OrientDB has no limit, but a log entry must fit in a message, and a message in memory.
RECORD_BYTES = 8 * MEBIBYTE
# Total size of the record bodies in one batch.
BATCH_BYTES = 16 * MEBIBYTE
# Operations per batch. Each record in a `Fill` operation counts as one.
BATCH_OPERATIONS = 10_000
# Estimated cost of a write with several operations, in units of work. This limit is part of the replicated state
# machine, so changing it requires a new cluster level.
WRITE_WORK = 900_000_000
# Cost of one record's new index keys, and of its already stored keys. These are the only work limits for a single
# operation. Stored keys may cost more, because indexes can be added later. Changing either requires a new level.
RECORD_KEYS_WORK = 1_000_000_000
STORED_KEYS_WORK = 1_100_000_000
# Cost of a schema change, and of a whole database definition. Changing it requires a new cluster level.
SCHEMA_CHANGE_WORK = WRITE_WORK
# Cost of one user's writes that are in the log, but that the leader has not applied yet.
UNAPPLIED_WORK = WRITE_WORK
# Seconds that the leader delays a proposal from a user whose writes keep the state machine busy.
APPLY_DELAY_S = 5
# A read is late if it waits this many seconds for its node to catch up with the leader.
LATE_READ_S = 1
# A node reports that it is not ready after all its reads have been late for this many seconds.
NOT_READY_AFTER_S = 10
# A node is ready again after none of its reads has been late for this many seconds.
READY_AFTER_S = 3
# The default `timeout` of a client for the nodes, in seconds.
CLIENT_TIMEOUT_S = 10
# Seconds that a server waits for the cluster, a leader or a snapshot read if the caller has set no deadline.
DEFAULT_WAIT_S = 60
# Seconds for which a server relies on an earlier check of a token or a certificate. A revocation or a new role takes
# effect within this time.
TOKEN_TRUST_S = 10
# The difference in seconds between the clocks of two machines. Beyond it, daemons reject each other's tokens.
CLOCK_SKEW_S = 300
# Seconds that an open stream may continue while the cluster cannot revalidate the user's token.
STREAM_GRACE_S = 600
# Flow control window for file uploads: the bytes that a client may send before the coordinator acknowledges them.
WINDOW_BYTES = 4 * MEBIBYTE
# Size of a gRPC message. It allows for a full batch plus overhead.
MESSAGE_BYTES = 24 * MEBIBYTE
# Record ids per `Get`, and keys per `Lookup`.
GET_IDS = 10_000
# Records per key of a `Lookup` that sets no limit.
LOOKUP_LIMIT = 1_000
# Ranges per `ReadRanges` request, and index entries per response.
INDEX_RANGES = 1_000
INDEX_PAGE_ENTRIES = 10_000
# The size at which a `ReadRanges` response ends.
INDEX_PAGE_BYTES = MEBIBYTE
# Index entries that a query keeps in memory. Above this limit, the query scans the class instead.
INDEX_CANDIDATES = 100_000
# Requests per `Combine` call, and separate calls that a node executes as one batch.
BATCHED_REQUESTS = 128
# In-flight requests per client, counted separately for reads and writes. If a client sent more after a cluster pause,
# they would time out before it could read the responses, and it would retry all of them forever.
CLIENT_REQUESTS = 1_024
# Response size of a get or lookup within a batch. Such a small response never needs a LARGE_RESPONSES slot, which
# other callers may be holding.
BATCHED_RESPONSE_BYTES = 32 << 10
# Total size of the records returned by one get. A lookup stops at this size, and marks its response as truncated.
READ_RESPONSE_BYTES = 16 * MEBIBYTE
# How far a server's responses to one call may be ahead of the client.
READ_AHEAD_BYTES = 4 * MEBIBYTE
# CPU seconds for a get, a lookup or a `ReadRanges` page. Reaching this limit has the same effect as the size limit.
READ_CPU_S = 1
# Lifetime of a view in seconds, even if it is in use, because an open view keeps deleted data on disk.
VIEW_S = 24 * 3_600
# Concurrent snapshot reads through a coordinator, per repository.
SNAPSHOT_READS = 6
# Response size of one snapshot read.
SNAPSHOT_READ_BYTES = 4 * MEBIBYTE
# Snapshot databases whose page tables a coordinator caches in memory.
OPEN_SNAPSHOT_DATABASES = 4
# Size of the changed records that a coordinator loads to serve one database at a point in time between snapshots.
# They are stored in a temporary file.
SERVED_CHANGES_BYTES = 2048 * MEBIBYTE
# Record pages per snapshot. A larger backup is rejected before it uploads anything.
SNAPSHOT_PAGES = 2_000_000
# Message size for clients that do not set `max_response_bytes`. gRPC clients reject larger messages by default.
RESPONSE_BYTES = 4 * MEBIBYTE

# Databases per cluster.
DATABASES = 1_000
# Size of one database definition, and of all definitions together. The list of databases must fit in one message.
DEFINITION_BYTES = 8 * MEBIBYTE
DEFINITIONS_BYTES = 16 * MEBIBYTE
# Dropped or replaced databases whose used record ids the cluster tracks for later recoveries, and the size of that
# list. Changing either limit requires a new cluster level.
FORMER_DATABASES = 100
FORMER_DATABASES_BYTES = MEBIBYTE
# Memory limit of the archiver. Child processes whose work grows with the store may use the machine's total memory, if
# that is larger. In a cgroup with a memory limit, every child gets at most three quarters of that limit.
CHILD_MEMORY_BYTES = 4_096 * MEBIBYTE
# Concurrent recoveries. Dry runs are counted separately, with the same limit.
RECOVERIES = 4
# Memory limit, and timeout in seconds, of each recovery process.
RECOVERY_MEMORY_BYTES = 2_048 * MEBIBYTE
RECOVERY_S = 24 * 3_600
# Seconds that a coordinator keeps an uploaded snapshot file if no job uses it.
UPLOAD_S = 3_600
# Users per cluster, tokens per user, and databases in a user's access list. Every node keeps these in memory.
USERS = 1_000
TOKENS = 100
USER_DATABASES = 100
# Earlier ids that a recovered database and a user's grant remember. Backups from before that many recoveries are
# readable only for users with access to all databases. Changing this limit requires a new cluster level.
DATABASE_IDS = 1_000
# Size of the token that a daemon signs, and the certificates of intermediate authorities in it.
DAEMON_TOKEN_BYTES = 14 << 10
DAEMON_TOKEN_INTERMEDIATES = 8
# Size of a call's metadata. A forwarded call may contain the tokens of two daemons.
METADATA_BYTES = 2 * DAEMON_TOKEN_BYTES + (4 << 10)
# Headers in a call's metadata. An empty header takes one byte on the wire, but about 300 in memory.
METADATA_HEADERS = 100
# Assertions per restore drill.
ASSERTIONS = 20
# Timeout in seconds for each assertion, and the memory limit of the process that checks them.
ASSERTION_S = 1_800
ASSERTION_MEMORY_BYTES = 2_048 * MEBIBYTE
# Retention keeps a snapshot that has not been copied yet until it is this many days old.
COPY_WAIT_DAYS = 7
# Retention keeps a snapshot with a label for at least this many days, unless its request sets `keep_for`.
LABEL_KEEP_DAYS = 14
# The percentage of its records that a database may lose without an alarm, unless the policy sets `max_loss_percent`.
DEFAULT_MAX_LOSS_PERCENT = 50
# A snapshot's record counts are compared with the previous snapshot, and with the snapshots of this many days before.
LOSS_COMPARISON_DAYS = 7
# The minimum number of records that a database must have had for a loss to raise an alarm.
LOSS_MIN_RECORDS = 100
# Entries per audit log chain, and their retention period in days.
AUDIT_ENTRIES = 100_000
AUDIT_DAYS = 90
# Entries per user in a chain. Additional entries go to the `overflow` chain.
AUDIT_USER_ENTRIES = 10_000
# Audit entries that a daemon buffers while the cluster has no leader.
AUDIT_PENDING_ENTRIES = 1_000
# Kinds of rejected calls that a daemon counts separately for each user. Additional kinds share one audit entry.
AUDIT_SOURCES = 100
# Identical scans or snapshot reads within this many seconds share one audit entry.
AUDIT_REPEAT_S = 3_600
# Each regular expression constraint counts as this many bytes towards the size of the database definition.
PATTERN_BYTES = 8 << 10
# Steps for compiling all regular expressions in a database, a request or a query. A step takes up to 10 ns.
PATTERN_STEPS = 50_000_000
# Existing records that one log entry may add to new indexes. Each record blocks writes for 3 to 6 µs on every node.
INDEX_BUILD_BATCH_RECORDS = 2_000
# Records and bytes per step of a large partial recovery. Other writes wait while a step is applied.
RECOVERY_STEP_RECORDS = 1_000
RECOVERY_STEP_BYTES = 4 * MEBIBYTE
# Attempts for each write of a partial recovery, if other clients modify the records concurrently.
RECOVERY_WRITE_ATTEMPTS = 30
# Skipped records that are listed in the result of a partial recovery. The cluster stores the list with the job.
RECOVERY_LISTED_SKIPS = 1_000
# Unique keys that may move from one record to another in a multi-step partial recovery. Each takes about 700 bytes.
RECOVERY_KEY_HANDOVERS = 200_000
# Default size of the change log on a large disk.
CHANGE_LOG_BYTES = 8_192 * MEBIBYTE
# Size to which the change log is trimmed after full disks have blocked writes for 30 s.
CHANGE_LOG_FULL_DISK_BYTES = 16 * MEBIBYTE
# Bytes that one command may add to the change log: in total, and for DICTIONARY index keys. The change must fit in a
# change file together with earlier changes. Changing either limit requires a new cluster level.
CHANGE_BYTES = 96 * MEBIBYTE
CHANGE_KEYS_BYTES = 64 * MEBIBYTE
# Seconds that already archived changes stay in the change log, so that watches can read them.
CHANGE_LOG_KEPT_S = 3_600
# Client watches per node.
WATCHES = 32
# Statement ids that an undo lists in its request, its job and the log.
UNDO_STATEMENTS = 10_000
# Statements per undo if they are selected with `--since`. The search needs about 200 bytes of memory for each.
UNDO_PERIOD_STATEMENTS = 1_000_000
# Schema changes that are listed in the result of an undo. The cluster stores the list with the job.
UNDO_LISTED_SCHEMA_CHANGES = 100
# Records that an undo dry run lists because they were written later, although the statement did not touch them.
UNDO_OTHER_RECORDS = 10_000
# Statements or record versions per history response.
HISTORY_ENTRIES = 10_000
# Classes, fields per class, and schema edits that the history lists for one statement.
HISTORY_NAMES = 10
# Old and new values that a node compares to find the fields that a write changed. This takes a few milliseconds.
HISTORY_COMPARED_VALUES = 5_000
# Seconds that history and undo wait for the latest changes to be archived.
ARCHIVE_WAIT_S = 15
# Change files per minute that the archiver writes ahead of its regular interval, because a search is waiting for them.
EARLY_FILES_PER_MINUTE = 60
# Restore points in the recovery window, and new ones per minute. Each new one can cost a change file.
RESTORE_POINTS = 10_000
RESTORE_POINTS_PER_MINUTE = 60
# Properties per class that get their own column in a Parquet export.
PARQUET_COLUMNS = 1_000
# Sizes at which a Parquet export starts a new row group, and a new file.
PARQUET_ROW_GROUP_BYTES = 16 * MEBIBYTE
PARQUET_FILE_BYTES = 64 * MEBIBYTE
# Length of a request id, the idempotency key that makes a retry safe.
REQUEST_ID_CHARACTERS = 100
# Length of a snapshot's label.
LABEL_CHARACTERS = 100
# Unfinished backups that callers have requested, in total and for each user. Scheduled backups do not count.
REQUESTED_BACKUPS = 200
REQUESTED_BACKUPS_PER_USER = 50

# Client sessions per cluster.
SESSIONS = 65_536
# Write results that are stored to deduplicate retries: the number per session, the total number, and the total size.
SESSION_OUTCOMES = 1_024
OUTCOMES = 262_144
OUTCOMES_BYTES = 256 * MEBIBYTE

# --- per-request limits, checked before the handler runs

# Request size for methods that are not listed in REQUEST_BYTES_BY_METHOD.
REQUEST_BYTES = MEBIBYTE // 4
# The later revocations that a restore sends to each node. That is enough for about 50,000 tokens.
REVOKED_ACCESS_BYTES = MEBIBYTE
# Methods whose requests carry data.
REQUEST_BYTES_BY_METHOD = {
    "/quiesce.v1.Records/Write": MESSAGE_BYTES,
    "/quiesce.internal.v1.ChangeLog/ApplyChanges": MESSAGE_BYTES,
    "/quiesce.v1.Records/Lookup": 4 * MEBIBYTE,
    "/quiesce.v1.Records/ReadRanges": MEBIBYTE,
    "/quiesce.v1.Databases/AlterSchema": DEFINITION_BYTES + MEBIBYTE,
    "/quiesce.internal.v1.DatabaseRecovery/SetKeyOwners": DEFINITION_BYTES,
    "/quiesce.internal.v1.DatabaseRecovery/PublishRecovered": DEFINITION_BYTES,
    "/quiesce.internal.v1.DatabaseRecovery/ReplaceDefinition": 2 * DEFINITION_BYTES + MEBIBYTE,
    "/quiesce.v1.OrientDbFiles/Import": WINDOW_BYTES + MEBIBYTE,
    "/quiesce.v1.Recoveries/Upload": WINDOW_BYTES + MEBIBYTE,
    "/quiesce.internal.v1.NodeRestore/Restore": REQUEST_BYTES + REVOKED_ACCESS_BYTES,
    "/quiesce.v1.Query/Select": MEBIBYTE,
    "/quiesce.v1.Query/Command": MEBIBYTE,
}
# Length of a string, such as a name or an address, in a request that carries no data. The limit is needed because
# responses, errors and logs repeat these strings.
REQUEST_TEXT = 4_096
# Field values per request, including nested ones. An empty value takes 2 bytes on the wire, but 100 in memory.
REQUEST_ELEMENTS = 250_000

# --- per-server limits. Most are the capacities of pools that callers share: see `quiesce_core.server.shares`

# File descriptors reserved for the store, the log, peers and child processes. Client connections may use the rest.
RESERVED_FILES = 768
# Open connections. Additional ones are closed immediately. A low limit on open files reduces this number.
CONNECTIONS = 2_048
# Connections to the metrics port.
METRICS_CONNECTIONS = 128
# Size of a request to the metrics port, including its headers.
METRICS_REQUEST_BYTES = 32 << 10
# Concurrent calls per connection, so that one connection cannot exhaust OPEN_CALLS. The gRPC client queues the rest.
CONNECTION_CALLS = 512
# Concurrent calls, across all services that have no limit of their own.
OPEN_CALLS = 4_096
# Calls without a known token that are waiting for their turn. Beyond this, each connection may have only one such call.
UNAUTHENTICATED_CALLS = 2_048
# Percentage of one core for the turns of those calls. Scrapes, and connections to the metrics port, each get as much.
UNAUTHENTICATED_CPU_PERCENT = 20
# Calls that are waiting for the cluster to validate an unknown token.
TOKEN_CHECKS = 128
# Concurrent password hash computations. Each needs 64 MiB of memory.
PASSWORD_HASHES = 2
# Concurrent logins, including those that are waiting for their password to be hashed.
LOG_INS = 20
# Timeout in seconds for an unauthenticated call to get its turn, and then for its request to arrive.
UNAUTHENTICATED_REQUEST_S = 5
# Total requests in all open `Combine` calls, and in all running batches of separate calls.
OPEN_BATCHED_REQUESTS = 16_384
# Requests that are received concurrently, each of up to MESSAGE_BYTES. Additional requests wait in the gRPC clients.
RECEIVE_SLOTS = 12
# Receive slots per connection, so that a few connections cannot occupy all slots with requests that never arrive.
RECEIVE_SLOTS_PER_CONNECTION = 2
# Receive slots for connections that recently sent a late request, so that they do not delay other connections.
RECEIVE_SLOTS_SUSPECT = 4
# Concurrent late requests. A request is late if it does not arrive with its call, because it is large, the network is
# slow, or the client never sends it.
LATE_REQUESTS = 6
# Concurrent client-streaming calls, such as imports and reflection.
REQUEST_STREAMS = 14
# Total memory that a server may need for partially received requests.
REQUESTS_MEMORY = 1_024 * MEBIBYTE
# Total request size of all open calls. Small requests are not counted.
OPEN_REQUESTS_BYTES = 256 * MEBIBYTE
# Read responses larger than 256 KiB that are being built or sent.
LARGE_RESPONSES = 6
# Total size of the responses that are being sent, excluding small ones. Each needs three times its size in memory.
IN_FLIGHT_RESPONSES_BYTES = 96 * MEBIBYTE

# --- the internal port of a node

# Seconds that are added to a timeout which includes a DNS lookup. glibc waits 5 s for the first name server, and 3 s
# for the second of three. Where possible, a lookup is not limited at all.
NAME_LOOKUP_S = 9
# Peer connections, including those that have not completed the TLS handshake.
PEER_CONNECTIONS = 128
# Size of the first message on a connection, and the timeout in seconds for receiving it, including the TLS handshake.
PEER_HELLO_BYTES = 4 << 10
PEER_HELLO_S = 10
# Messages larger than 1 MiB that are received concurrently. Each may be up to MESSAGE_BYTES.
PEER_LARGE_FRAMES = 4
# A connection is closed if the peer is unresponsive for this many seconds.
PEER_SILENCE_S = 10
# Seconds between the keepalives with which a node confirms the bytes that it has received from a peer.
PEER_KEEPALIVE_S = 1
# Seconds of silence after which a node may be removed or replaced as dead, unless its host rejects connections sooner.
PEER_DOWN_S = 30

# --- OrientDB's HTTP interface, `quiesce web`

# Concurrent connections, requests and password checks. Callers share each of these pools fairly.
HTTP_CONNECTIONS = 512
HTTP_REQUESTS = 256
HTTP_LOG_INS = 8
# Seconds that a request waits for a free slot.
HTTP_WAIT_S = 30
# Timeouts in seconds for receiving the request headers, for receiving the body, and for the whole request.
HTTP_HEADER_S = 10
HTTP_BODY_S = 30
HTTP_REQUEST_S = 120
# Timeout in seconds, and body size, of an unauthenticated request.
HTTP_UNAUTHENTICATED_S = 20
HTTP_UNAUTHENTICATED_BYTES = 16 << 10
# Size of the request headers, and of the request body.
HTTP_HEADER_BYTES = 64 << 10
HTTP_BODY_BYTES = RECORD_BYTES
# Headers in a request. An empty header takes a few bytes on the wire, but about 170 in memory.
HTTP_HEADERS = 100
# Data that may already have arrived behind a request's headers when its turn comes, as with HTTP pipelining.
HTTP_PIPELINED_BYTES = MEBIBYTE
# Response size, except for exports.
HTTP_RESPONSE_BYTES = 32 * MEBIBYTE
# Total memory for the bodies and responses of open requests. A body counts as 32 times its size, because decoded JSON
# is much larger.
HTTP_MEMORY_BYTES = 512 * MEBIBYTE
# Concurrent SQL statements, for HTTP and gRPC combined. Additional statements are queued.
HTTP_STATEMENTS = 8
# Timeout in seconds, and Python memory limit, of one statement.
HTTP_STATEMENT_S = 60
HTTP_STATEMENT_BYTES = 256 * MEBIBYTE
# Concurrent imports and exports, and the timeout in seconds for each. Additional ones are queued.
HTTP_IMPORTS_EXPORTS = 3
HTTP_IMPORT_EXPORT_S = 3_600
# Size of an imported file.
HTTP_IMPORT_BYTES = 4_096 * MEBIBYTE
# Open sessions, and their idle timeout in seconds.
HTTP_SESSIONS = 10_000
HTTP_SESSION_S = 300
# Seconds for which a login code of the status page is valid.
LOGIN_CODE_S = 300
# Timeout in seconds for a request from the status page.
STATUS_REQUEST_S = 20
# Conditions, backups in the calendar, snapshots, and policies in the calendar that the status page shows.
STATUS_CONDITIONS = 500
STATUS_JOBS = 1_000
STATUS_SNAPSHOTS = 1_000
STATUS_POLICIES = 50
# Backups in the job list of the status page.
STATUS_RECENT_JOBS = 20
# Seconds of request rate history that a node keeps for the chart on the status page.
REQUEST_RATE_S = 3_600
# Query result rows, and graph vertices, that the status page shows.
STATUS_ROWS = 1_000
STATUS_VERTICES = 300
# Records per class, and schema changes, that the status page shows in a comparison with a snapshot.
STATUS_DIFFERENCES = 50

CHANNEL_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    # A suspended process keeps its connections open. Pings detect this within 10 s: one is sent every 5 s, and times
    # out after 5 s. gRPC ignores keepalive_timeout_ms while ping_timeout_ms is at its default of one minute.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # gRPC measures the bandwidth with pings during a transfer. On a slow tunnel they wait behind the data until they
    # time out, which closes the connection. Keepalive pings do not, because they are only sent while nothing arrives.
    ("grpc.http2.bdp_probe", 0),
    # The fixed receive window of each call. It uses memory only while the caller reads more slowly than data arrives.
    ("grpc.http2.lookahead_bytes", READ_AHEAD_BYTES),
    # Reconnect quickly when a server comes back. By default, the backoff grows to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Despite its name, this is the timeout for one connection attempt: TCP, TLS and HTTP/2 together. It equals the time
    # that a server allows. A call does not wait for it, but goes to another server in the meantime.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # On Kubernetes, a restarted pod keeps its name but gets a new IP address. By default, gRPC resolves a name at
    # most once every 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # If the server closes an idle connection, gRPC prints "Got goaway" into the application's output. So the client
    # closes it first. That takes up to twice this time, and the server's `max_connection_idle_ms` has a jitter of 10 %.
    ("grpc.client_idle_timeout_ms", 25_000),
]

SERVER_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    # Between these two limits, gRPC would reject calls at random.
    ("grpc.max_metadata_size", METADATA_BYTES),
    ("grpc.absolute_max_metadata_size", METADATA_BYTES),
    # If a client drops off the network during a scan, TCP does not detect it, because no data is in flight. Without
    # these pings, the scan would hold its slot and its view of the store for hours. A client that is only suspended
    # is disconnected after a minute.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
    # Limit the data that gRPC buffers before a handler reads it. The buffer could otherwise grow to megabytes per
    # call.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 64 << 10),
    # By default, gRPC decompresses a request before its size is checked. With this option, our server receives the
    # compressed bytes and rejects them.
    ("grpc.per_message_decompression", 0),
    ("grpc.max_concurrent_streams", CONNECTION_CALLS),
    # The backlog of calls that arrive while the event loop is busy. Above the soft limit, which defaults to 1,000,
    # gRPC cancels calls at random, regardless of the caller.
    ("grpc.server.max_pending_requests", OPEN_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", 2 * OPEN_CALLS),
    # Close idle connections to free their slots for other clients and peers. gRPC reconnects on the next call.
    ("grpc.max_connection_idle_ms", 60_000),
    ("grpc.server_handshake_timeout_ms", 10_000),
    # Otherwise two daemons on one port would share its connections without an error.
    ("grpc.so_reuseport", 0),
]


def count_operations(batch: Sequence[Operation]) -> int:
    """Return the number of operations that BATCH_OPERATIONS limits. Each record in a `Fill` counts as one.

    If the length of the batch already exceeds the limit, it is returned without examining the operations.
    """
    count = len(batch)
    if count <= BATCH_OPERATIONS:
        for operation in batch:
            if operation.HasField("fill"):
                count += max(0, len(operation.fill.bodies) - 1)
    return count


def is_truncated_by_size(request: LookupRequest, matches: Iterable[LookupMatch]) -> bool:
    """Return whether the size limit stopped a lookup before it reached the requested number of records."""
    return any(match.truncated and len(match.records) < (request.limit or LOOKUP_LIMIT) for match in matches)
