"""Deliberate bugs (`catalog.py`). The tests must find each of them: `make test-mutants` plants them and looks."""
