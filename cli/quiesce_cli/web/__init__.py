"""A status page, OrientDB's HTTP interface and its Studio on a cluster: the process behind `quiesce web`.

Start with `WebServer` in `server.py`. It checks each request, finds its session, and calls the function for its path:
statements.py runs SQL, documents.py reads and writes records, and databases.py describes, exports and imports
databases. record_json.py has the format of records. query.py runs SQL for gRPC clients. sessions.py has the log-ins of
all of them, and authentication.py checks passwords. connections.py counts connections. capacity.py has the fair shares,
and the memory limit of statements.

status.py serves the status page, whose files are in `page`. backups.py collects the data about snapshots and
repositories. jobs.py lists, starts and cancels backups, and traffic.py has the request rates of the nodes.
headlines.py decides what the first lines of the page say.

The process is a client of the cluster like any other, and keeps no data. It never answers a request of a foreign page,
and never sends a traceback.
"""
