"""Decodes messages of raft-rs: the fields of eraftpb.Message that the checks need."""

from dataclasses import dataclass

APPEND = 3
APPEND_RESPONSE = 4
VOTE = 5
VOTE_RESPONSE = 6
SNAPSHOT = 7
HEARTBEAT = 8
HEARTBEAT_RESPONSE = 9
TIMEOUT_NOW = 14
READ_INDEX = 15
PRE_VOTE = 17
PRE_VOTE_RESPONSE = 18
_NAMES = {
    APPEND: "append",
    APPEND_RESPONSE: "append-response",
    VOTE: "vote",
    VOTE_RESPONSE: "vote-response",
    SNAPSHOT: "snapshot",
    HEARTBEAT: "heartbeat",
    HEARTBEAT_RESPONSE: "heartbeat-response",
    13: "transfer-leader",
    TIMEOUT_NOW: "timeout-now",
    READ_INDEX: "read-index",
    16: "read-index-response",
    PRE_VOTE: "pre-vote",
    PRE_VOTE_RESPONSE: "pre-vote-response",
}
_TYPE = 1
_TO = 2
_TERM = 4
_LOG_TERM = 5
_INDEX = 6
_ENTRIES = 7
_COMMIT = 8
_REJECT = 10


@dataclass(frozen=True, slots=True)
class RaftMessage:
    """The fields that the checks and the trace need."""

    type: int
    to: int
    term: int
    log_term: int
    index: int
    commit: int
    entries: int
    reject: bool

    def __str__(self) -> str:
        parts = [_NAMES.get(self.type, f"type {self.type}"), f"term={self.term}"]
        shown = ("log_term", "index", "commit", "entries")
        parts.extend(f"{name}={value}" for name in shown if (value := getattr(self, name)))
        return " ".join([*parts, "reject"] if self.reject else parts)


def read_message(data: bytes) -> RaftMessage:
    """Decode a message. Other fields are skipped."""
    found = dict.fromkeys((_TYPE, _TO, _TERM, _LOG_TERM, _INDEX, _COMMIT, _REJECT), 0)
    at = entries = 0
    size = len(data)
    while at < size:
        tag, at = _varint(data, at)
        field = tag >> 3
        wire = tag & 7
        value, at = _varint(data, at)
        if wire == 2:
            at += value
            entries += field == _ENTRIES
        elif field in found:
            found[field] = value
    return RaftMessage(
        found[_TYPE], found[_TO], found[_TERM], found[_LOG_TERM], found[_INDEX], found[_COMMIT], entries,
        bool(found[_REJECT]),
    )  # fmt: skip


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7
