"""Removes the files of one server from the page cache, as if its data were much larger than its memory.

Writing to /proc/sys/vm/drop_caches would affect the whole machine, and would miss the files that etcd has mapped.
"""

import contextlib
import ctypes
import os
from pathlib import Path

from dev.benchmarks.cgroups import LimitsUnavailable
from dev.harness.descriptors import open_pidfd

# process_madvise(2) has this number on x86-64 and ARM. It needs Linux 5.10, and the capability CAP_SYS_NICE.
_PROCESS_MADVISE = 440
_MADV_PAGEOUT = 21
# One call handles less than 2 GiB.
_CHUNK_BYTES = 1 << 30


def evict_files(directory: Path, pid: int) -> None:
    """Drop the unmodified pages of all files in a directory, including those that the process `pid` has mapped.

    Raises:
        LimitsUnavailable: the kernel refuses to drop mapped pages.
    """
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        if f" {directory}/" in line:
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            for address in range(start, end, _CHUNK_BYTES):
                _page_out(pid, address, min(_CHUNK_BYTES, end - address))
    for folder, _, names in os.walk(directory):
        for name in names:
            # The server may delete a file at any time.
            with contextlib.suppress(FileNotFoundError), Path(folder, name).open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _page_out(pid: int, address: int, size_bytes: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    io_vector = (ctypes.c_size_t * 2)(address, size_bytes)
    process = open_pidfd(pid)
    try:
        if libc.syscall(_PROCESS_MADVISE, process, io_vector, ctypes.c_size_t(1), _MADV_PAGEOUT, 0) < 0:
            raise LimitsUnavailable(
                f"Cannot evict the mapped files of process {pid}: {os.strerror(ctypes.get_errno())}. "
                "This needs root and Linux 5.10. Or measure with: --without etcd"
            )
    finally:
        os.close(process)
