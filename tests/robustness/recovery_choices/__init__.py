"""Asks for data in every way after generated histories, and compares each answer with what the user meant.

Each seed generates writes, dropped classes, policies that move, lagging copies, labels, pins, retention, lost sites,
trial restores and promotions. In between, it plans restores, rehearses recoveries, reads backups and pins them: by
`latest`, `end`, time, statement, label, restore point and id, with and without a repository, a policy or a cluster.

Each answer must contain the records that `model.py` expects, and must say where they come from. A refusal is accepted,
unless the request is unambiguous. A run of 200 seeds or more is inconclusive unless it contains each kind of answer
and of refusal.

Real coordinators run in this process, in virtual time. If a seed fails, the test prints its steps.
tests/integration/test_histories.py runs a sample of the seeds.
"""
