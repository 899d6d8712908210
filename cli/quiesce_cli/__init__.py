"""The `quiesce` command and the web server. Start with `terminal/main.py` and `web/server.py`.

This is the top layer: no other package imports it. The coordinator runs `children/` in child processes, though.
"""
