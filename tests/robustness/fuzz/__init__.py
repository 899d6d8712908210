"""Fuzzes the native parsers with libFuzzer.

The Rust parsers are fuzzed because a panic in native code terminates the node. Most of them are also compared with
reference implementations in Python, and a different answer is a failure too.

Start the suite through make, which first installs atheris and builds the instrumented module in build/fuzz:

    make test-fuzz OPTIONS="--only patterns --minutes 5"

The targets are documents, messages, patterns and tables. --minutes counts CPU time, and is divided equally among the
selected targets. There is no seed, because each run continues with the corpus of the earlier runs. libFuzzer saves a
failing input in build/fuzz, and --input checks that file again.

Each target is a module with a function `check(data)` and its first inputs, `SEEDS`. When you write a new parser, add it
to a target. When the fuzzer finds a failing input, add that input to the target's `SEEDS`.
"""

TARGETS = ("documents", "messages", "patterns", "tables")
