"""Draws the plan of a seed: the cluster, its operations, and what the link does during each operation.

All times are scaled down, and the slowest link is scaled to the data. It needs `SLOWEST_TRANSFER_S` for one copy of
the data, which is longer than the silence timeout and the stall timeout, as with a full pack at 0.5 Mbit/s.
"""

import math
from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from dev.harness.s3_proxy import Outage

SILENCE_S = 1.5
# On a busy machine, a worker may need ten seconds to start.
STALL_TIMEOUT_S = 15
SLOWEST_TRANSFER_S = 17.0
# How long a job or a command waits for the bucket, and how long a call to the coordinator does.
OUTAGE_LIMIT_S = 20.0
CALL_OUTAGE_LIMIT_S = 1.5
# An operation meets at most two short outages. Most are too long for a call, but together they are far below the limit.
_MAX_SHORT_OUTAGE_S = 3.0
_SMALL_DATA_BYTES = 1_000_000
# This needs three packs.
_LARGE_DATA_BYTES = 70_000_000
_LARGE_DATA_SHARE = 0.04
_LONG_OUTAGE_SHARE = 0.15
# The share of the operations during which the link stays at its slowest.
_SLOWEST_SHARE = 0.12


class Operation(Enum):
    """The values are for people."""

    ARCHIVE = "archive a burst of writes"
    FULL_BACKUP = "full backup"
    INCREMENTAL_BACKUP = "incremental backup"
    PRUNE = "delete a snapshot and prune"
    POLICY_COPY = "backup and copy by a policy"
    COMMAND_COPY = "copy by a command"
    RESTORE_SNAPSHOT = "restore a snapshot from the copy"
    RESTORE_POINT = "restore a point in time"


@dataclass(frozen=True)
class Quality:
    """The state of a link that works."""

    bytes_per_s: float
    connection_bytes_per_s: float
    delay_s: float
    # The share of the requests that are throttled, refused, reset, cut or lost.
    fault_share: float

    def __str__(self) -> str:
        return (
            f"{self.bytes_per_s / 1e3:,.0f} kB/s, {self.connection_bytes_per_s / 1e3:,.0f} kB/s for each connection, "
            f"{self.delay_s * 1e3:.0f} ms of delay, {self.fault_share:.0%} of the requests fail"
        )


@dataclass(frozen=True)
class LinkChange:
    """After `pause_s` seconds, the link has an outage if there is one, and then another quality."""

    pause_s: float
    quality: Quality
    outage: Outage | None = None
    # Infinite: the outage lasts until the operation has failed.
    outage_s: float = 0.0


@dataclass(frozen=True)
class Step:
    """An operation. The changes of the link begin after its first request, and after `undisturbed_bytes` of traffic."""

    operation: Operation
    quality: Quality
    changes: tuple[LinkChange, ...]
    undisturbed_bytes: int = 0


@dataclass(frozen=True)
class Plan:
    seed: int
    data_bytes: int
    node_count: int
    is_encrypted: bool
    # Otherwise a command restores into a directory.
    restores_into_waiting_node: bool
    steps: tuple[Step, ...]
    # A busy machine needs more, because the proxy and MinIO must answer 48 parallel requests within the silence.
    silence_s: float = SILENCE_S

    @property
    def store_timeouts(self) -> dict[str, float]:
        """The scaled timeouts of all processes."""
        return {
            "outage_s": OUTAGE_LIMIT_S,
            "short_outage_s": CALL_OUTAGE_LIMIT_S,
            "silence_s": self.silence_s,
            "max_pause_s": 0.5,
            "min_bytes_per_s": self.data_bytes / SLOWEST_TRANSFER_S,
            "in_flight_s": 2 * SILENCE_S,
        }

    def __str__(self) -> str:
        encryption = "encrypted" if self.is_encrypted else "not encrypted"
        target = "a waiting node" if self.restores_into_waiting_node else "a directory"
        return f"{self.data_bytes / 1e6:g} MB, cluster of {self.node_count}, {encryption}, restores into {target}"


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed. The seed fixes everything but the timing of the processes."""
    random = Random(seed)
    is_large = random.random() < _LARGE_DATA_SHARE
    data_bytes = _LARGE_DATA_BYTES if is_large else _SMALL_DATA_BYTES
    operations = [
        Operation.ARCHIVE,
        Operation.FULL_BACKUP,
        random.choice([Operation.INCREMENTAL_BACKUP, Operation.INCREMENTAL_BACKUP, Operation.FULL_BACKUP]),
        Operation.PRUNE,
        random.choice([Operation.POLICY_COPY, Operation.COMMAND_COPY]),
        Operation.RESTORE_SNAPSHOT,
        Operation.RESTORE_POINT,
    ]
    steps = [_draw_step(random, operation, data_bytes) for operation in operations]
    if random.random() < _LONG_OUTAGE_SHARE:
        # A policy has no caller to whom it could report the failure.
        number = random.choice([n for n, operation in enumerate(operations) if operation is not Operation.POLICY_COPY])
        steps[number] = _add_long_outage(random, steps[number], data_bytes)
    return Plan(
        seed=seed,
        data_bytes=data_bytes,
        node_count=1 if is_large else random.choice([1, 1, 1, 3]),
        is_encrypted=random.random() < 0.5,
        restores_into_waiting_node=random.random() < 0.5,
        steps=tuple(_aim_at_transfer(random, step, data_bytes) for step in steps),
    )


def _draw_step(random: Random, operation: Operation, data_bytes: int) -> Step:
    slowest_bytes_per_s = data_bytes / SLOWEST_TRANSFER_S
    stays_slowest = random.random() < _SLOWEST_SHARE

    def draw_quality() -> Quality:
        speedup = 1 if stays_slowest else 5 * 40 ** random.random()
        bytes_per_s = slowest_bytes_per_s * speedup
        return Quality(
            bytes_per_s=bytes_per_s,
            connection_bytes_per_s=max(bytes_per_s / random.choice([1, 1, 4]), slowest_bytes_per_s),
            delay_s=random.choice([0, 0.005, 0.01, 0.04]),
            fault_share=random.choice([0, 0, 0.03, 0.15]),
        )

    quality = draw_quality()
    changes = []
    for _ in range(random.randint(0, 2)):
        pause_s = random.uniform(0, 1 + data_bytes / quality.bytes_per_s / 2)
        outage = random.choice([None, *Outage])
        changes.append(LinkChange(pause_s, draw_quality(), outage, random.uniform(0.2, _MAX_SHORT_OUTAGE_S)))
    return Step(operation, quality, tuple(changes))


def _aim_at_transfer(random: Random, step: Step, data_bytes: int) -> Step:
    """Move the first change into the transfer of the data, for half of the operations that transfer all data.

    An operation begins with many small requests. After a pause in seconds, most outages would only hit those.
    """
    transfers_little = step.operation in (Operation.INCREMENTAL_BACKUP, Operation.PRUNE)
    if transfers_little or not step.changes or random.random() < 0.5:
        return step
    first_change, *later_changes = step.changes
    changes = (replace(first_change, pause_s=0), *later_changes)
    return replace(step, changes=changes, undisturbed_bytes=random.randrange(data_bytes))


def _add_long_outage(random: Random, step: Step, data_bytes: int) -> Step:
    pause_s = random.uniform(0, data_bytes / step.quality.bytes_per_s)
    # The archiver never gives up.
    outage_s = 1.5 * OUTAGE_LIMIT_S if step.operation is Operation.ARCHIVE else math.inf
    change = LinkChange(pause_s, step.quality, random.choice(list(Outage)), outage_s)
    return Step(step.operation, step.quality, (change,))
