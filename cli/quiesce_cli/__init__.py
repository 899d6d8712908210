"""The `quiesce` command and the web server. Start with `terminal/main.py` and `web/server.py`.

This is the top layer, so no other package imports it. The coordinator does run the modules in `children/`, but only
as child processes.
"""
