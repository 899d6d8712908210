"""Kills or suspends a real daemon at each failpoint of backups, recoveries and the archiver.

A case sends SIGKILL, SIGTERM or SIGSTOP at one failpoint, while two clients keep writing. The test then checks how the
job has ended, that every node serves again, and that no acknowledged write is lost.

All cases run by default. --count runs a sample, which --seed determines. The name of a case consists of its victim and
its failpoint, so `--only recovery` selects the recoveries, and `--only learner` the backups from a backup replica.

With --storm, the daemons crash at random moments instead, while one backup follows another. --count is then the number
of crashes, 1,000 by default.

If a case fails, the test prints the end of each log, and keeps the data and the logs. Up to 15 cases share a cluster,
so a failure can also depend on the cases before it.
"""
