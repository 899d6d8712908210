"""The `quiesce web` server, which provides the status page, OrientDB's HTTP interface, Studio, and SQL over gRPC.

Start with `WebServer` in server.py. It validates each request, finds its session, and dispatches it to a handler.

* OrientDB's interface: statements.py runs SQL, documents.py reads and writes records, and databases.py describes,
  exports and imports databases. record_json.py implements the JSON format of records.
* gRPC: query.py runs SQL for gRPC clients.
* The status page: files.py serves its static files from `page`, and status.py its data. backups.py collects data about
  snapshots and repositories, jobs.py lists, starts and cancels backups, and traffic.py charts the nodes' request
  rates. headlines.py writes the summary at the top of each view.
* Shared: origins.py rejects requests from other sites, authentication.py checks passwords, login_codes.py issues
  single-use login codes, sessions.py tracks sessions and logins, and connections.py limits connections. capacity.py
  defines the resource pools and the memory limit for statements.

The server is an ordinary client of the cluster and stores no data. It never serves data to a cross-site request, and
never sends a traceback to a client.
"""
