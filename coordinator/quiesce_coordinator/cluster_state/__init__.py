"""What a coordinator stores in the cluster: documents, runs and its leader lease. Start with `documents.py`."""
