"""Limits that both ends of a connection must know. Their comments appear in docs/reference/internal-limits.md."""

from __future__ import annotations

from collections.abc import Sequence

from quiesce.v1.records_pb2 import Operation

MEBIBYTE = 1 << 20

# The body of a record. OrientDB has no limit, but a log entry must fit into a message, and a message into memory.
RECORD_BYTES = 8 * MEBIBYTE
# All bodies of one batch together.
BATCH_BYTES = 16 * MEBIBYTE
# The operations of one batch. Each record of a fill counts as one.
BATCH_OPERATIONS = 10_000
# The budget of a write with several operations, in units of work. The next two limit the index keys of one record,
# which is all that a single operation must obey. Its old keys may need more than new ones, because indexes can be
# added. All three are rules of the replicated state: a change needs a new level.
WRITE_WORK = 900_000_000
RECORD_KEYS_WORK = 1_000_000_000
STORED_KEYS_WORK = 1_100_000_000
# The budget of a schema change, and the limit for the price of a definition. It is such a rule, too.
SCHEMA_CHANGE_WORK = WRITE_WORK
# The work of one user's writes that may be in the log, ahead of the leader's apply.
UNAPPLIED_WORK = WRITE_WORK
# Seconds for which the leader delays a proposal of a user who keeps the apply busy.
APPLY_DELAY_S = 5
# A node is not ready if it has committed entries, and has applied none for this many seconds.
APPLY_STALL_S = 10
# Seconds for which a user's running stream continues while the cluster cannot confirm its token.
STREAM_GRACE_S = 600
# The bytes of a file that a client may send before the coordinator confirms them.
WINDOW_BYTES = 4 * MEBIBYTE
# One gRPC message: a full batch with its overhead.
MESSAGE_BYTES = 24 * MEBIBYTE
# The record ids of one get, and the keys of one lookup.
GET_IDS = 10_000
# One call of `ReadRanges`: its ranges, and the entries of its answer.
INDEX_RANGES = 1_000
INDEX_PAGE_ENTRIES = 10_000
# The entries of indexes that one query keeps in memory. With more, it scans the class.
INDEX_CANDIDATES = 100_000
# The requests in one call of `Combine`.
BATCHED_REQUESTS = 128
# Requests of one client that are on their way: reads, and as many changes. If a client sent more after a pause of the
# cluster, their time would be over before it could read the answers, and it would repeat all of them for ever.
CLIENT_REQUESTS = 1_024
# The answer to one get or lookup in such a call. It needs no place among the large answers, which others may hold.
BATCHED_RESPONSE_BYTES = 32 << 10
# The records of one get. A lookup stops at this size, and reports that its answer is truncated.
READ_RESPONSE_BYTES = 16 * MEBIBYTE
# The processor seconds after which a get, a lookup or a page of ranges ends, as it does at its size.
READ_PROCESSOR_S = 1
# Seconds until an open view of the store ends, even if it is in use. An open view keeps deleted data on the disk.
VIEW_S = 24 * 3_600
# Reads of snapshots through a coordinator: calls that run at the same time for each repository, the seconds for one,
# and the size at which its answer ends. Also the databases whose page tables a coordinator keeps in memory.
SNAPSHOT_READS = 6
SNAPSHOT_READ_S = 45
SNAPSHOT_READ_BYTES = 4 * MEBIBYTE
OPEN_SNAPSHOT_DATABASES = 4
# The changed records of one database that a coordinator reads for one time between snapshots. They go into a temporary
# file.
SERVED_CHANGES_BYTES = 2048 * MEBIBYTE
# The pages with records in one snapshot. A backup of more pages is refused before it uploads anything.
SNAPSHOT_PAGES = 2_000_000
# Any message to a client that sets no `max_response_bytes`. gRPC clients refuse larger ones by default.
RESPONSE_BYTES = 4 * MEBIBYTE

# The databases of one cluster, the definition of one database, and all definitions together: a list of all databases is
# one message.
DATABASES = 1_000
DEFINITION_BYTES = 8 * MEBIBYTE
DEFINITIONS_BYTES = 16 * MEBIBYTE
# The dropped and replaced databases whose next record ids the cluster remembers for recoveries, and their bytes.
# Both are rules of the replicated state: a change needs a new level.
FORMER_DATABASES = 100
FORMER_DATABASES_BYTES = MEBIBYTE
# The memory that the archiver may reserve. A child whose work grows with the store gets the machine's, if that is more.
CHILD_MEMORY_BYTES = 4_096 * MEBIBYTE
# Recoveries that run at the same time, and as many dry runs. The memory and the seconds for the process of each.
RECOVERIES = 4
RECOVERY_MEMORY_BYTES = 2_048 * MEBIBYTE
RECOVERY_S = 24 * 3_600
# Seconds for which a coordinator keeps an uploaded snapshot file that no job has taken.
UPLOAD_S = 3_600
# The users of one cluster, the tokens of one user, and the databases that a user can be limited to. Every node keeps
# them in memory.
USERS = 1_000
TOKENS = 100
USER_DATABASES = 100
# The assertions of one restore drill, the seconds for each, and the memory of the process that checks them.
ASSERTIONS = 20
ASSERTION_S = 1_800
ASSERTION_MEMORY_BYTES = 2_048 * MEBIBYTE
# Retention keeps a snapshot that is not copied yet until it is this many days old.
COPY_WAIT_DAYS = 7
# The entries in each chain of the audit log, and the days for which they are kept.
AUDIT_ENTRIES = 100_000
AUDIT_DAYS = 90
# The entries of one user in a chain. Further ones go to the chain `overflow`.
AUDIT_USER_ENTRIES = 10_000
# The entries that a daemon keeps while the cluster has no leader, and the kinds of refused calls that it counts apart
# for each user.
AUDIT_PENDING_ENTRIES = 1_000
AUDIT_SOURCES = 100
# Equal scans, or reads of a snapshot, share one entry of the audit log for this many seconds.
AUDIT_REPEAT_S = 3_600
# The regular expression of a property counts as this many bytes of the definition.
PATTERN_BYTES = 8 << 10
# The work of compiling all regular expressions of a database, a request or a query. A step takes up to 10 ns.
PATTERN_STEPS = 50_000_000
# Existing records that one log entry adds to new indexes. Each takes 3 to 6 µs on every node, and
# writes wait meanwhile.
INDEX_BUILD_BATCH_RECORDS = 2_000
# One step of the recovery of a large part: its records, and their bytes. Other writes wait while a step is applied.
RECOVERY_STEP_RECORDS = 1_000
RECOVERY_STEP_BYTES = 4 * MEBIBYTE
# How often the recovery of a part tries one write, if other clients change its records.
RECOVERY_WRITE_ATTEMPTS = 30
# The result of a part lists so many skipped records. The cluster stores them with the job.
RECOVERY_LISTED_SKIPS = 1_000
# The unique keys that pass from one record to another in a part that needs several writes. Each takes about 700 bytes.
RECOVERY_KEY_HANDOVERS = 200_000
# The change log: its default size on a large disk, and its size after full disks have refused writes for 30 s.
CHANGE_LOG_BYTES = 8_192 * MEBIBYTE
CHANGE_LOG_FULL_DISK_BYTES = 16 * MEBIBYTE
# What one command may add to the change log, and the keys of DICTIONARY indexes in that. A change file must hold it
# together with earlier changes. Both are rules of the replicated state: a change needs a new level.
CHANGE_BYTES = 96 * MEBIBYTE
CHANGE_KEYS_BYTES = 64 * MEBIBYTE
# Seconds for which the change log keeps archived changes, for watches.
CHANGE_LOG_KEPT_S = 3_600
# The watches of clients at one node.
WATCHES = 32
# The statements of one undo.
UNDO_STATEMENTS = 10_000
# The dry run of an undo lists so many later written records that the statement has not touched.
UNDO_OTHER_RECORDS = 10_000
# The statements or versions in one answer of the history.
HISTORY_ENTRIES = 10_000
# The classes, the fields of a class, and the edits of the schema that the history names for one statement.
HISTORY_NAMES = 10
# The old and new values that a node compares to name the fields of one write. They take a few milliseconds.
HISTORY_COMPARED_VALUES = 5_000
# How long history and undo wait until the archive has the latest changes.
ARCHIVE_WAIT_S = 15
# A Parquet export: the properties of a class that get a column, and the sizes at which a row group and a file end.
PARQUET_COLUMNS = 1_000
PARQUET_ROW_GROUP_BYTES = 16 * MEBIBYTE
PARQUET_FILE_BYTES = 64 * MEBIBYTE
# The id of a request that can be repeated safely.
REQUEST_ID_CHARACTERS = 100

# Client sessions, and the outcomes that are kept for repeated writes: for one session, and for all.
SESSIONS = 65_536
SESSION_OUTCOMES = 1_024
OUTCOMES = 262_144
OUTCOMES_BYTES = 256 * MEBIBYTE

# --- limits of a single request, checked before its handler runs

# The size of a request, for methods that are not in REQUEST_BYTES_BY_METHOD.
REQUEST_BYTES = MEBIBYTE // 4
# Methods whose requests carry data.
REQUEST_BYTES_BY_METHOD = {
    "/quiesce.v1.Records/Write": MESSAGE_BYTES,
    "/quiesce.internal.v1.ChangeLog/ApplyChanges": MESSAGE_BYTES,
    "/quiesce.v1.Records/Lookup": 4 * MEBIBYTE,
    "/quiesce.v1.Records/ReadRanges": MEBIBYTE,
    "/quiesce.v1.Databases/AlterSchema": DEFINITION_BYTES + MEBIBYTE,
    "/quiesce.internal.v1.DatabaseRecovery/SetKeyOwners": DEFINITION_BYTES,
    "/quiesce.internal.v1.DatabaseRecovery/PublishRecovered": DEFINITION_BYTES,
    "/quiesce.v1.OrientDbFiles/Import": WINDOW_BYTES + MEBIBYTE,
    "/quiesce.v1.Recoveries/Upload": WINDOW_BYTES + MEBIBYTE,
    "/quiesce.v1.Query/Select": MEBIBYTE,
    "/quiesce.v1.Query/Command": MEBIBYTE,
}
# The characters of one text in such a request: a name, an address, a reason. Answers, errors and logs repeat the text.
REQUEST_TEXT = 4_096
# The values of fields in one request, at all levels. An empty value takes 2 bytes on the wire and a hundred in memory.
REQUEST_ELEMENTS = 250_000

# --- limits of a whole server. Most are the capacities of pools, which callers share: `quiesce_core.server.shares`

# Open files that are reserved for the store, the log, other nodes and child processes. Connections get the rest.
RESERVED_FILES = 768
# Connections. Further ones are closed at once. The number is lower if few files may be open.
CONNECTIONS = 2_048
# Connections to the metrics port.
METRICS_CONNECTIONS = 128
# Calls of one connection. The caller's gRPC delays further calls. So one connection cannot use up OPEN_CALLS.
CONNECTION_CALLS = 512
# Calls that are open at the same time, for all services without a limit of their own.
OPEN_CALLS = 4_096
# Calls with an unknown token, while the cluster is asked about it.
TOKEN_CHECKS = 128
# Passwords that are hashed at the same time, each in 64 MiB of memory. And the same including those that wait.
PASSWORD_HASHES = 2
LOG_INS = 20
# Seconds until the request of a caller without a token must have arrived.
STRANGER_REQUEST_S = 5
# The requests that calls of `Combine` carry at the same time.
OPEN_BATCHED_REQUESTS = 16_384
# Requests that are read at the same time. Further ones wait in the callers' gRPC. Each may take MESSAGE_BYTES.
RECEIVE_SLOTS = 12
# The same for one connection, so that a few connections cannot take all places with requests that never come.
RECEIVE_SLOTS_PER_CONNECTION = 2
# The same for connections that recently had a late request, so that they do not delay the others.
RECEIVE_SLOTS_SUSPECT = 4
# Late requests: they are large, the network is slow, or they never come.
LATE_REQUESTS = 6
# Calls that stream requests and are open at the same time: imports and reflection.
REQUEST_STREAMS = 14
# The memory that a server may need for all requests that have not fully arrived.
REQUESTS_MEMORY = 1_024 * MEBIBYTE
# The requests of all open calls, except for small ones.
OPEN_REQUESTS_BYTES = 256 * MEBIBYTE
# Answers to reads of more than a quarter of a mebibyte, from their creation until they are sent.
LARGE_RESPONSES = 6
# All answers that are being sent, except for small ones. Each takes three times its size during this time.
IN_FLIGHT_RESPONSES_BYTES = 96 * MEBIBYTE

# --- the internal port of a node

# Connections, from before their TLS handshake.
PEER_CONNECTIONS = 128
# The first message of a connection. Seconds until it must have arrived, including the TLS handshake.
PEER_HELLO_BYTES = 4 << 10
PEER_HELLO_S = 10
# Seconds from the first byte of a message to its last.
PEER_FRAME_S = 30
# Messages of more than a mebibyte that are received at the same time. Each may take MESSAGE_BYTES.
PEER_LARGE_FRAMES = 4
# Seconds without a sign of life after which a connection is given up.
PEER_SILENCE_S = 10

# --- OrientDB's HTTP interface, `quiesce web`

# The capacities of pools, which callers share fairly: connections, open requests, passwords that are being checked.
HTTP_CONNECTIONS = 512
HTTP_REQUESTS = 256
HTTP_LOG_INS = 8
# Seconds for which a request waits for a slot.
HTTP_WAIT_S = 30
# Seconds until the header of a request has arrived, its body, and until the answer is sent.
HTTP_HEADER_S = 10
HTTP_BODY_S = 30
HTTP_REQUEST_S = 120
# A request without a user: the seconds until its answer is sent, and its body.
HTTP_STRANGER_S = 20
HTTP_STRANGER_BYTES = 16 << 10
# The header and the body of a request.
HTTP_HEADER_BYTES = 64 << 10
HTTP_BODY_BYTES = RECORD_BYTES
# One answer, except for exports.
HTTP_RESPONSE_BYTES = 32 * MEBIBYTE
# The bodies and answers of all open requests together. A byte of a body counts 32 times: decoded JSON is larger.
HTTP_MEMORY_BYTES = 512 * MEBIBYTE
# Statements that run at the same time, for HTTP and gRPC together. Further ones wait.
HTTP_STATEMENTS = 8
# Seconds for one statement, and all memory that Python holds for it.
HTTP_STATEMENT_S = 60
HTTP_STATEMENT_BYTES = 256 * MEBIBYTE
# Exports and imports that run at the same time, and seconds for each. Further ones wait.
HTTP_IMPORTS_EXPORTS = 3
HTTP_IMPORT_EXPORT_S = 3_600
# The file of an import.
HTTP_IMPORT_BYTES = 4_096 * MEBIBYTE
# Sessions, and the seconds until an unused one ends.
HTTP_SESSIONS = 10_000
HTTP_SESSION_S = 300
# For each answer to the status page.
STATUS_REQUEST_S = 20
# The conditions that it shows, the backups and the policies in its calendar, and the snapshots in its table.
STATUS_CONDITIONS = 500
STATUS_JOBS = 1_000
STATUS_SNAPSHOTS = 1_000
STATUS_POLICIES = 50
# The backups in its list of jobs.
STATUS_RECENT_JOBS = 20
# For its chart, a node remembers the number of requests in each of this many seconds.
REQUEST_RATE_S = 3_600
# The rows of a query in it, and the vertices of a graph.
STATUS_ROWS = 1_000
STATUS_VERTICES = 300
# The records of a class, and the changes of the schema, that it shows for a comparison with a snapshot.
STATUS_DIFFERENCES = 50

CHANNEL_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    # A suspended process keeps its connections open. This is detected after at most 10 s: a ping every 5 s, and 5 s for
    # its answer. gRPC ignores keepalive_timeout_ms as long as ping_timeout_ms has its default of a minute.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # A peer that returns must be found soon. By default the back-off grows to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    # This is also the time limit for one connection attempt: on a busy machine 100 ms are too short.
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # On Kubernetes, a restarted pod has a new address under its old name. By default gRPC asks for it only every 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # If the server closes an idle connection, gRPC prints "Got goaway" into the application's output. So the client
    # closes it first. That takes up to twice this time, and the server's `max_connection_idle_ms` has a jitter of 10 %.
    ("grpc.client_idle_timeout_ms", 25_000),
]

SERVER_OPTIONS: list[tuple[str, int]] = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    # If a client disappears from the network during a scan, TCP notices nothing, because no data is in flight. Without
    # these pings the scan would keep its place and its view of the store for hours. A client that is only suspended is
    # disconnected after a minute.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
    # Data that arrives with a call before it is read. Without these options it can grow to megabytes for each call.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 64 << 10),
    # gRPC would unpack a request before its size is checked. Now the intake gets it packed, and refuses it.
    ("grpc.per_message_decompression", 0),
    ("grpc.max_concurrent_streams", CONNECTION_CALLS),
    # Calls that arrived while the event loop was busy. Above the first number gRPC cancels some of them at random, from
    # any caller. Its default is 1,000.
    ("grpc.server.max_pending_requests", OPEN_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", 2 * OPEN_CALLS),
    # Idle connections are closed, because other clients and peers may need their places. gRPC reconnects for a call.
    ("grpc.max_connection_idle_ms", 60_000),
    ("grpc.server_handshake_timeout_ms", 10_000),
    # Otherwise two daemons on one port would share its connections without an error.
    ("grpc.so_reuseport", 0),
]


def count_operations(batch: Sequence[Operation]) -> int:
    """Return the number of operations that BATCH_OPERATIONS limits. Each record of a fill counts as one.

    If the batch itself already exceeds the limit, this is the length of the batch.
    """
    count = len(batch)
    if count <= BATCH_OPERATIONS:
        for operation in batch:
            if operation.HasField("fill"):
                count += max(0, len(operation.fill.bodies) - 1)
    return count
