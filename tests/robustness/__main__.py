"""Runs a suite of generated faults or inputs. `SUITE --help` says what the suite checks, and lists its options.

Run `make install-tools` first, which builds Quiesce and installs the programs that the suites need.

The shared options are --seed, --count, --minutes, --jobs, --only and --max-failures. A suite refuses an option that it
does not use.
Each failure is printed at once, with the command that repeats it.

Exit codes: 0 passed; 1 failed; 2 the options are wrong, or select nothing; 3 the run did too little to prove anything;
77 this machine cannot run the suite.
"""

import argparse
import importlib
import os
import sys
from collections.abc import Sequence
from unittest import SkipTest

from tests.robustness.suite import COMMAND, ExitCode, Suite, WrongOptions, parse_options

SUITE_NAMES = (
    "simulation",
    "chaos",
    "crashes",
    "disk-damage",
    "slow-networks",
    "backup-histories",
    "recovery-choices",
    "undos",
    "costly-requests",
    "fuzz",
    "mutants",
)


def main(arguments: Sequence[str]) -> ExitCode:
    name = _parse_suite_name(arguments[:1])
    suite = load_suite(name)
    parser = suite.build_parser(name, _read_description(name))
    options = parse_options(parser, name, arguments[1:])
    try:
        return suite.run(options)
    except WrongOptions as error:
        parser.error(str(error))
    except SkipTest as error:
        print(f"The suite {name} cannot run: it {error}", file=sys.stderr)
        return ExitCode.CANNOT_RUN
    except Exception as error:
        error.add_note(options.format_advice())
        raise


def load_suite(name: str) -> Suite:
    """Import one suite. Importing all of them would take several seconds."""
    suite: Suite = importlib.import_module(f"{_format_package(name)}.runner").SUITE
    return suite


def _parse_suite_name(arguments: Sequence[str]) -> str:
    summaries = [f"  {name:18}{_read_description(name).splitlines()[0]}" for name in SUITE_NAMES]
    parser = argparse.ArgumentParser(
        prog=COMMAND,
        usage="%(prog)s SUITE [options]",
        description="\n".join([__doc__, "suites:", *summaries]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("suite", choices=SUITE_NAMES, metavar="SUITE", help=argparse.SUPPRESS)
    if not arguments:
        parser.print_help()
        parser.exit(ExitCode.WRONG_OPTIONS)
    return str(parser.parse_args(arguments).suite)


def _read_description(name: str) -> str:
    return importlib.import_module(_format_package(name)).__doc__ or ""


def _format_package(name: str) -> str:
    return f"tests.robustness.{name.replace('-', '_')}"


def _prepare_environment() -> None:
    # The suites start processes. With fork support, gRPC waits up to a minute before each start until its threads are
    # idle.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Without cached bytecode, each process takes twice as long to start.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # Debian installs `tc` and `mkfs` in /usr/sbin, which is only on the PATH of root.
    os.environ["PATH"] += f"{os.pathsep}/usr/sbin"


if __name__ == "__main__":
    _prepare_environment()
    # Progress and failures must appear at once, also in a pipe.
    sys.stdout.reconfigure(line_buffering=True)
    sys.exit(main(sys.argv[1:]))
