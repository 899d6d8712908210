"""The snapshot worker: a process that turns a checkpoint into a snapshot in a repository.

`runner.py` decides which workers run, `process.py` supervises one, and `programs.py` is what it does. It is a separate
process, so that it does not slow down the daemon's event loop and consensus. It only reads the checkpoint, and never
writes a manifest. A process pool lets it use several cores. See docs/formats/snapshot.md.
"""
