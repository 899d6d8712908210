"""The scrub: a running node checks its whole store regularly, with the rules of `quiesce nodes check`.

`Scrubber` in `scheduler.py` runs in the daemon. For each step of a pass it takes a checkpoint, and starts the worker in
`worker.py`. The scrub never changes the store.

A backup reads only changed pages on one replica, so it misses most damage. A pass has steps, because one checkpoint for
hours could keep a second copy of the store on the disk.
"""
