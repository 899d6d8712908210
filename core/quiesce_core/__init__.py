"""Code shared by the servers: daemon support, gRPC server, repository, snapshot format, schema and OrientDB files.

Start with `daemon/process.py`, `server/server.py` or `repository/repository.py`. `_native` is built from core/native/.
This package imports the client library `quiesce`. It never imports `quiesce_node`, `quiesce_coordinator` or
`quiesce_cli`.
"""
