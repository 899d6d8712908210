"""Builds the scale model in build/benchmarks, and prints the cost of each operation."""

from pathlib import Path

from dev.benchmarks.terabyte.operations import run

if __name__ == "__main__":
    run(Path("build/benchmarks").resolve())
