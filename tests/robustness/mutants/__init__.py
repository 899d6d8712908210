"""Deliberate bugs (`catalog.py`). The tests must find each of them: `make mutants` plants them and looks."""
