"""Continuous backup: the committed changes of the cluster go into the archive of a repository, within seconds.

Start with `supervisor.py`, which runs in the leading coordinator. It turns the change log on and off, keeps one child
process alive, and starts a backup if the archive needs a snapshot. `archiver.py` is that process. `window.py` computes
what can be restored, and `model.py` has the messages and the stored state.

No position is reported to the cluster before its file is durable and locked. The daemon itself never reads a change.
"""
