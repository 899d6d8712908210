"""Faults of the bucket and of the archiver. Clients must not notice them."""

import asyncio
import contextlib
import os
import signal
from random import Random

from dev.harness.archiving import find_archiver
from tests.robustness.chaos.backup_site import USUAL_FAILURE_SHARE, FailingBucket
from tests.robustness.chaos.fault_context import FaultContext, FaultIneffective
from tests.robustness.chaos.faults.fault import Fault

# After a fault, the next coordinator waits for the lease of the last one, and pauses between its archivers.
_ARCHIVER_WITHIN_S = 60.0


class BucketFault(Fault):
    """The bucket loses answers, cuts uploads and refuses most requests; or its server is killed."""

    def __init__(self, *, kill: bool) -> None:
        self._kill = kill
        self._requests = 0

    async def begin(self, field: FaultContext, rng: Random) -> str:
        bucket = _get_bucket(field)
        self._requests = len(bucket.proxy.requests)
        if self._kill:
            await asyncio.to_thread(bucket.server.kill)
            return "kill the bucket"
        bucket.proxy.disturb(0.7, rng.getrandbits(32))
        return "most requests to the bucket fail"

    async def confirm(self, field: FaultContext, rng: Random, *, alone: bool) -> None:
        if alone:
            bucket = _get_bucket(field)
            await field.until(lambda: len(bucket.proxy.requests) > self._requests + 3, _ARCHIVER_WITHIN_S, "requests")

    async def heal(self, field: FaultContext) -> None:
        bucket = _get_bucket(field)
        if self._kill:
            await asyncio.to_thread(bucket.server.start)
        else:
            bucket.proxy.disturb(USUAL_FAILURE_SHARE, self._requests)


def _get_bucket(field: FaultContext) -> FailingBucket:
    assert field.site.bucket is not None
    return field.site.bucket


class KillArchiver(Fault):
    """SIGKILL for the archiver, or for its coordinator. Both start again by themselves."""

    def __init__(self, *, coordinator: bool) -> None:
        self._coordinator = coordinator

    async def begin(self, field: FaultContext, rng: Random) -> str:
        daemon = field.site.coordinator
        await field.until(lambda: find_archiver(daemon) is not None, _ARCHIVER_WITHIN_S, "an archiver to be hit")
        if (archiver := find_archiver(daemon)) is None:
            raise FaultIneffective("the archiver has ended by itself")
        if self._coordinator:
            await asyncio.to_thread(daemon.kill)
            return "kill the coordinator"
        with contextlib.suppress(ProcessLookupError):
            os.kill(archiver, signal.SIGKILL)
        return "kill the archiver"
