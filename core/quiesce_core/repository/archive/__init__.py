"""The archive of continuous backup: change files, their summaries, and the resulting recovery window.

Start with `Archive` in archive.py, which reads and writes change files, and `compute_window` in window.py, which
determines what can be restored. A gap in an archive is always reported, and never silently skipped.

docs/formats/archive.md begins with a picture, and defines the terms that this package uses.
"""
