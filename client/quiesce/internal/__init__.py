"""The protocol that the daemons use among themselves, generated from proto/quiesce/internal.

Applications must not use it, and the client library never imports it. It is here because protoc derives the name of a
Python module from the path of its proto file.
"""
