"""Plants deliberate bugs in a copy of the code, and checks that the tests fail.

A mutant is a deliberate bug, such as a missing fsync. The suite applies each mutant in catalog.py, and checks that the
mutant's test fails. That test must first pass without the mutant. All mutants run by default. --count runs a sample,
which changes only with --seed and the catalog.

The tests need the programs of `make install-tools`. Some bugs show up only after a power cut, so their mutants survive
on a machine that skips the power cut tests, which need root.

Add a mutant whenever you fix a bug that could lose data. Avoid adding mutants for other bugs, because each mutant needs
maintenance: it quotes the source lines that it replaces, and must be updated when those lines change.
tests/unit/test_mutants.py fails if a mutant no longer applies.
"""
