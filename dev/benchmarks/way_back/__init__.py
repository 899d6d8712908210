"""What it costs to mark the state before a change, and to go back to it.

`operations.py` has the cases, and `preloaded.py` starts their clusters. Each row compares two operations of Quiesce, or
one operation at two sizes.
"""
