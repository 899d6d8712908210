"""The archive of continuous backup: change files, their summaries, and the recovery window that they give.

Start with `Archive` in archive.py. A gap in an archive is always reported, never bridged.
"""
