"""How much memory a process holds, as the kernel says."""

import re
from pathlib import Path

from quiesce_core.daemon import process


def resident_bytes(pid: int) -> int:
    """Return the resident set of a process, without the files that it maps: those the kernel may take back."""
    return process.read_resident_bytes(Path(f"/proc/{pid}/status"))


def read_peak_bytes(pid: int) -> int:
    """Return the largest resident set that a process has had, with the files that it maps. 0: it has ended."""
    try:
        peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    except OSError:
        return 0
    return int(peak[1]) << 10 if peak else 0


def list_descendants(root: int) -> list[tuple[int, str]]:
    """Return id and command line of all processes below a process."""
    found = []
    level = [root]
    while level:
        pid = level.pop()
        try:
            children = [one for task in Path(f"/proc/{pid}/task").iterdir() for one in _children(task)]
            found += [(int(one), Path(f"/proc/{one}/cmdline").read_text().replace("\0", " ")) for one in children]
            level += map(int, children)
        except OSError:
            # The process has ended.
            continue
    return found


def _children(task: Path) -> list[str]:
    return (task / "children").read_text().split()
