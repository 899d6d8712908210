"""Lets this version rewrite a document without losing the optional fields that a later version has added to it.

Start with `TolerantCodec` in `codec.py`. `shapes.py` applies its rules to JSON, and `messages.py` to serialized
protobuf messages. Never use this package for data whose unknown fields could change its meaning, such as log entries
or protection settings. Those are refused instead: see docs/decisions/0068.
"""
