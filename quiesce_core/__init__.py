"""What the servers share: daemon, gRPC server, repository, snapshot format, schema rules and OrientDB's files.

It imports the client library `quiesce`. It never imports `nodes`, `coordinator` or `quiesce_tools`.
"""
