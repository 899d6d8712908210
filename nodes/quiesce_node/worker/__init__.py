"""The snapshot worker: a child process that turns a checkpoint into a snapshot in a repository.

It runs as a separate process so that it does not slow down the daemon's event loop or Raft. It never modifies the
checkpoint, and never writes a manifest: it returns a draft, which the coordinator publishes.

In the daemon, `runner.py` decides which workers run, and `process.py` supervises each one. The worker starts in
`programs.py`. `reuse.py` then finds the data that the repository already contains, `walk.py` reads the changed pages on
one or more cores, `snapshot.py` assembles the snapshot, and `uploads.py` uploads it.

Terms (see docs/formats/snapshot.md):

* A *page* is a range of record positions. Its *stamp* is the log index of its last change.
* A page is encoded as one or more *segments*. A *frame* is a compressed segment, and a *pack* is a file of frames.
* The *page table* has one *row* per segment, with its digest and its location in a pack.
* The *base snapshot* is the earlier snapshot whose data an incremental snapshot reuses.
"""
