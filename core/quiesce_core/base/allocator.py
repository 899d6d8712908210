"""Settings of glibc's malloc; see mallopt(3). With another C library, these functions do nothing."""

import ctypes

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
# glibc maps larger blocks separately, and unmaps them when they are freed. With a lower limit, copying the records of
# large batches caused many page faults. Under a flood of batches, nodes then had no time for their heartbeats. With a
# higher limit the process keeps twice the memory under such a flood.
_LARGE_BLOCK_BYTES = 4 << 20
_KEPT_BYTES = 16 << 20


def fix_mmap_threshold() -> None:
    """Map only large blocks separately. By default, the limit rises from 128 KiB to the largest freed block."""
    _set_option(_M_MMAP_THRESHOLD, _LARGE_BLOCK_BYTES)


def keep_freed_memory() -> None:
    """Keep some freed memory for the next segment, in a process that ends with its task.

    By default, the buffers of each segment go back to the kernel. Their page faults took a fifth of a backup.
    """
    fix_mmap_threshold()
    _set_option(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def _set_option(option: int, value: int) -> None:
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(option, value)
