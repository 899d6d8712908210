"""The snapshot format, without any I/O. docs/formats/snapshot.md describes it.

A manifest names a page table, whose rows name the segments in packs. The bytes depend on the records alone, never on
the replica or on the time. Start with manifest.py, then pages.py and containers.py.
"""
