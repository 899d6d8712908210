"""Compares each recovery point of generated backup histories with a model.

Each seed generates a sequence of backups, retention, rollbacks, promotions, trial restores, clock jumps and damage.
Each restore must either match the model or be refused. The repositories are in memory, and no daemon runs.

If a seed fails, the test prints its steps. tests/integration/test_histories.py runs a sample of the seeds.
"""
