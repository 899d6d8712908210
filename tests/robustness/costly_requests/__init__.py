"""Searches for the requests that use the most CPU time on a node.

The suite fails if a request takes more than two seconds. Run it on an idle machine whenever you change how a request is
processed.

It first measures all known cases, and then tries variants of the slowest ones. --minutes counts CPU time, including
that of the known cases. The search depends on the measured times, so the same seed may try other variants. To measure a
case in every run, add it to `KNOWN_CASES` in cases.py, or to `KNOWN_GRAPH_CASES` in graph_cases.py.
"""
