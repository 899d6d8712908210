"""The blocking clients. Each one runs its asynchronous client in an event loop in another thread.

`cluster.py` and `coordinator.py` are generated from the asynchronous clients by `make generate`. `base.py` has their
hand-written parts. Retries, sessions and docstrings are written only in the asynchronous clients.
"""
