"""Turns the text of statements into syntax trees. Start with parser.py; the grammar is grammar.lark."""
