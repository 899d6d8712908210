"""With this folder in PYTHONPATH, the process of a recovery needs several writes for a few records."""

import sys

if "quiesce_coordinator.jobs.recovery.child" in sys.orig_argv:
    from quiesce_core.recovery import worksheet, writer

    writer.MAX_ATOMIC_TASKS = 3
    worksheet.RECOVERY_STEP_RECORDS = 2  # type: ignore[attr-defined]
