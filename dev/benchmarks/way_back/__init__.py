"""What it costs to mark the state before a change, and to go back to it.

`operations.py` and `restores.py` have the cases, and `preloaded.py` starts their clusters. Each row of `operations.py`
compares two operations of Quiesce, or one operation at two sizes.
"""
