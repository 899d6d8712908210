"""Backups, copies, archiving, pruning and restores over generated links, compared with a model: P23.

`plans.draw_plan` turns a seed into operations, and into what the link does during each of them. `scenario.run_seed`
runs a plan with real daemons and MinIO. `application` writes meanwhile, and keeps the model.
"""
