"""Checks that data survives a power failure, with real processes on real file systems.

    sudo make test-power-cuts
    sudo make test-power-cuts OPTIONS="-k salvage"

Without make, `pytest tests/robustness/power_cuts` runs a sample, on ext4. EXHAUSTIVE=1 runs all cuts.

Each node, the repository and the user's files get their own file system on a loop device. To simulate a power cut,
`machine` stops all processes, shuts down the file systems without flushing the page cache, and mounts them again. The
preloaded library of `dev.harness.sync_monitor` blocks a chosen fsync call, so that the cut happens exactly there.

* The power fails before each fsync of `init`, `restore`, `nodes salvage`, exports, and the commands for keys, kits and
  certificates. Afterwards, the same command must succeed, or be refused because its result is already complete.
* It fails just after such a command. The command's result must be complete.
* It fails during the first `quiesce up`. The same command must then start the cluster.
* It fails in a cluster under writes, during a backup, archiving, log compaction, a state transfer or a start. All
  acknowledged writes, reported snapshots and archived changes must exist, and all nodes must serve without damage.

If a command forgets to fsync a directory, a power cut rarely exposes the bug, because a journaling file system usually
saves the directory anyway. `sync_audit` therefore checks that each command has synced every file and directory that it
changed. Neither check simulates partly written sectors or the loss of a disk's write cache.

The same library lets `test_stalls.py` watch every sync of three nodes during a backup, a state transfer, a repair, an
index build and a scrub. That test fails if a node syncs where clients would wait for it: on the applier's thread, under
the state's lock, or under Python's interpreter lock. It does not need root.

The power cuts require root, loop devices, `mkfs.ext4` and `mkfs.xfs`. If any of these is missing, they are skipped even
with CI=true, and the summary prints `NO POWER WAS CUT`. The tests mount their file systems in a private namespace, so
no mounts are left behind even if you kill a run.
"""
