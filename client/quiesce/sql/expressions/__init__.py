"""Expressions: types, operators, functions, and the links that they follow. Start with evaluation.py."""
