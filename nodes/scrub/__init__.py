"""The scrub: a running node checks its whole store regularly, with the rules of `quiesce nodes check`.

`Scrubber` in `scheduler.py` runs in the daemon. For each step of a pass it takes a checkpoint, and starts the worker in
`worker.py`. The scrub never changes the store. See docs/decisions/0141-a-scrub-finds-damage.md.
"""
