"""Damages the files of one node of three under load, and compares answers and restores with a model: P24.

`cases.draw_case` turns a seed into a kind of file, a kind of damage, and a state of the node. `files` causes the
damage. `scenario.Scenario` runs cases on real daemons. `application` writes and reads meanwhile, and keeps the model.
"""
