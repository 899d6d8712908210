"""`make test-power-cuts`: cuts the power of real processes on real file systems, at a chosen fsync.

`machine` has the disks and cuts the power. `dev.harness.sync_monitor` sees each fsync of the product, and can
hold it. `sync_audit` finds the missing fsyncs that a journaling file system hides.
"""
