"""Encodes and decodes the snapshot format, which is described in docs/formats/snapshot.md. This package does no I/O.

A *page* is a range of records, stored as one or more *segments*. Compressed segments are bundled into *packs*. A
snapshot's *manifest* references a *page table*, which gives the location of each segment. The bytes of a page depend
only on its records, never on the replica or the time. Start with manifest.py, then read pages.py and containers.py.
"""
