"""Tunes glibc's malloc; see mallopt(3). These functions do nothing with other C libraries."""

import ctypes

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
# glibc allocates larger blocks with mmap, and unmaps them when they are freed. With a lower threshold, a flood of
# large batches caused so many page faults that nodes missed their heartbeats. With a higher threshold, the process
# retains twice as much memory under that load.
_LARGE_BLOCK_BYTES = 4 << 20
_KEPT_BYTES = 16 << 20


def fix_mmap_threshold() -> None:
    """Pin the mmap threshold. By default, it starts at 128 KiB and grows to the size of the largest freed block."""
    _set_option(_M_MMAP_THRESHOLD, _LARGE_BLOCK_BYTES)


def keep_freed_memory() -> None:
    """Retain some freed memory for reuse. Intended for worker processes, which exit when their task is done.

    By default, each segment's buffers are returned to the kernel. The resulting page faults took a fifth of the
    backup time.
    """
    fix_mmap_threshold()
    _set_option(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def _set_option(option: int, value: int) -> None:
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(option, value)
