"""Refuses a recovery from `latest` that would lose writes which continuous backup has.

`latest` always means the newest snapshot, but a user may mean the newest data. The engines therefore ask
`guard.LatestGuard` before they change anything. `changes.py` reads what happened after the snapshot, and `losses.py`
finds the lost writes in it. `unread.py` judges the changes that cannot be read, and `advice.py` suggests another
command. This package never writes, and never chooses another point.
"""
