"""Makes a proxy do what a step of a plan says."""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dev.harness.s3_proxy import Fault, Outage, Proxy
from tests.robustness.slow_networks.plans import OUTAGE_LIMIT_S, Quality, Step

_TRANSIENT_FAULTS = (
    Fault.ANSWER_LOST,
    Fault.ANSWER_REPLACED,
    Fault.CONNECTION_RESET,
    Fault.SLOW_DOWN,
    Fault.UNAVAILABLE,
    Fault.REQUEST_TIMEOUT,
)
_PERFECT_QUALITY = Quality(bytes_per_s=math.inf, connection_bytes_per_s=math.inf, delay_s=0, fault_share=0)


class Disturbance:
    """The changes of a link during one operation. They run in a thread."""

    def __init__(self, proxy: Proxy, step: Step, seed: int, log: Callable[[str], None]) -> None:
        self._proxy = proxy
        self._step = step
        self._seed = seed
        self._log = log
        self._ended = threading.Event()
        # The outages that began before the operation ended.
        self.outages: list[Outage] = []
        # The monotonic time at which an outage began that is longer than the limit.
        self.long_outage_began_s: float | None = None

    @contextmanager
    def apply(self) -> Iterator[None]:
        """Disturb the link during the block. Afterwards, it is perfect."""
        self._set_quality(self._step.quality)
        begin_at_bytes = self._count_traffic_bytes() + self._step.undisturbed_bytes
        thread = threading.Thread(target=self._change_link, args=(begin_at_bytes,))
        thread.start()
        try:
            yield
        finally:
            self._ended.set()
            thread.join()
            self._set_quality(_PERFECT_QUALITY)

    def _count_traffic_bytes(self) -> int:
        return self._proxy.uploaded_bytes + self._proxy.downloaded_bytes

    def _change_link(self, begin_at_bytes: int) -> None:
        # A command that has never reached its server assumes a wrong address, and does not wait for long.
        while self._count_traffic_bytes() <= begin_at_bytes:
            if self._ended.wait(self._proxy.chunk_s):
                return
        for change in self._step.changes:
            if self._ended.wait(change.pause_s):
                return
            if change.outage is not None:
                self._interrupt(change.outage, change.outage_s)
            self._set_quality(change.quality)

    def _interrupt(self, outage: Outage, outage_s: float) -> None:
        self._log(f"  outage for {outage_s:.1f} s: {outage.name}")
        self.outages.append(outage)
        if outage_s > OUTAGE_LIMIT_S:
            self.long_outage_began_s = time.monotonic()
        with self._proxy.interrupted(outage):
            self._ended.wait(min(outage_s, threading.TIMEOUT_MAX))

    def _set_quality(self, quality: Quality) -> None:
        if not self._ended.is_set():
            self._log(f"  link: {quality}")
        self._proxy.bytes_per_s = quality.bytes_per_s
        self._proxy.connection_bytes_per_s = quality.connection_bytes_per_s
        self._proxy.delay_s = quality.delay_s
        self._proxy.disturb(quality.fault_share, self._seed + len(self._proxy.requests), _TRANSIENT_FAULTS)
