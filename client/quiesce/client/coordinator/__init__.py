"""The coordinator client. Start with `AsyncCoordinator` in `client.py`, which exposes each service as an attribute.

`calls.py` finds the leading coordinator. It never retries a call if that could apply a change twice.
"""
