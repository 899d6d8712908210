"""The blocking clients. Each one wraps an asynchronous client whose event loop runs in a background thread.

`make generate` derives `cluster.py` and `coordinator.py` from the asynchronous clients, and `base.py` contains the
hand-written parts. Retry logic, sessions and docstrings are maintained only in the asynchronous clients.
"""
