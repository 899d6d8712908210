"""A scale model of a repository of one terabyte: `python -m dev.benchmarks.terabyte`.

Metadata costs the same for small pages as for full ones. So the model has a million pages with one record each, in
30,000 tiny packs, with 720 hourly snapshots and 30 days of change files. `history.py` writes it into the counting store
of `store.py`, and `operations.py` runs the product's code on it. SCALE=0.1 in the environment gives a tenth of each.
"""
