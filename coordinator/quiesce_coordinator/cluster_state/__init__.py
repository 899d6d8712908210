"""The state that coordinators keep in the cluster, such as jobs and the leader lease. Start with `documents.py`."""
