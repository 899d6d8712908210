"""The client of the coordinators. Start with `AsyncCoordinator` in `client.py`, whose attributes are the services.

`calls.py` finds the coordinator that leads. It never repeats a call that could make its change twice.
"""
