"""The entry point of the suites in tests/robustness, and the jobs that run their cases."""

import multiprocessing
import shlex
import sys

import pytest

from tests.robustness.__main__ import SUITE_NAMES, load_suite, main
from tests.robustness.crashes.runner import all_cases
from tests.robustness.mutants.catalog import MUTANTS
from tests.robustness.suite import COMMAND, ExitCode, Options, parse_options
from tests.robustness.summary import Summary, select_seed
from tests.support.scripted_cases import CRASHES, HANGS, RAISES, run_scripted_cases


def parse(name: str, *arguments: str) -> Options:
    return parse_options(load_suite(name).build_parser(name, ""), name, arguments)


def run_seeds(seeds: list[int], *arguments: str) -> ExitCode:
    summary = Summary(parse("simulation", *arguments))
    summary.run_cases("scripted seeds", run_scripted_cases, seeds, select_seed)
    return summary.finish()


@pytest.mark.parametrize(("arguments", "code"), [([], ExitCode.WRONG_OPTIONS), (["--help"], 0)])
def test_suites_are_listed(arguments, code, capsys):
    with pytest.raises(SystemExit, check=lambda error: error.code == code):
        main(arguments)
    output = capsys.readouterr().out
    assert all(f"\n  {name} " in output for name in SUITE_NAMES)


@pytest.mark.parametrize("name", SUITE_NAMES)
def test_help_shows_the_docstring_of_the_suite(name, capsys):
    with pytest.raises(SystemExit, check=lambda error: error.code == 0):
        main([name, "--help"])
    assert sys.modules[f"tests.robustness.{name.replace('-', '_')}"].__doc__ in capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("storms", "invalid choice: 'storms'"),
        ("simulation --minutes 1", "unrecognized arguments: --minutes"),
        ("simulation --count 0", "--count: invalid"),
        ("chaos --minutes nan", "--minutes: invalid"),
        ("chaos --recovery-points 0 --only bucket", "'bucket' selects nothing"),
        ("crashes --only learner --only misspelled", "'misspelled' selects nothing"),
        ("crashes --storm --only learner", "do not apply to --storm"),
        ("crashes --seed=3", "--seed has no effect unless --count"),
        ("simulation --trace --jobs 2", "--jobs has no effect"),
        ("fuzz --input README.md --minutes 1", "--minutes has no effect"),
        ("costly-requests --goal 5", "must be below 5 s"),
        ("undos --only misspelled", "selects nothing"),
        ("fuzz --only misspelled", "selects nothing"),
        ("mutants --only misspelled", "selects nothing"),
    ],
)
def test_wrong_options_are_refused(command, message, capsys):
    with pytest.raises(SystemExit, check=lambda error: error.code == ExitCode.WRONG_OPTIONS):
        main(command.split())
    assert message in capsys.readouterr().err


def test_missing_program_is_reported_with_its_remedy(monkeypatch, capsys):
    monkeypatch.delenv("CI", raising=False)
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    assert main(["slow-networks"]) == ExitCode.CANNOT_RUN
    assert "make install-tools" in capsys.readouterr().err


def test_whole_name_selects_only_its_case():
    names = ["kill one", "kill one more", "pause one"]
    assert parse("chaos", "--only", "kill one").select(names) == ["kill one"]
    assert parse("chaos", "--only", "pause", "--only", "kill").select(names) == names


def test_each_crash_has_its_own_name():
    assert len(set(map(str, all_cases()))) == len(set(all_cases()))


def test_advice_repeats_the_options_and_the_random_seed():
    options = parse("chaos", "--standby", "--minutes", "15", "--only", "kill one", "--only", "slow")
    command = options.format_advice().partition(COMMAND)[2]
    repeated = parse(*shlex.split(command))
    assert (repeated.seed, repeated.standby, repeated.minutes) == (options.seed, True, 15)
    assert repeated.only == ["kill one", "slow"]


def test_mutants_name_valid_commands():
    commands = {mutant.kill for mutant in MUTANTS if not mutant.kill.startswith("pytest ")}
    assert commands
    for command in commands:
        parse(*shlex.split(command.removeprefix("tests.robustness ")))


def test_counts_of_all_jobs_are_added(capsys):
    assert run_seeds([0, 1, 2]) == ExitCode.PASSED
    assert "3 passed, 0 failed\n6 writes\n" in capsys.readouterr().out


def test_run_without_cases_does_not_pass():
    assert run_seeds([]) == ExitCode.INCONCLUSIVE


def test_run_continues_after_an_exception_and_after_the_crash_of_a_job(capsys):
    assert run_seeds([1, RAISES, 2, CRASHES, 3], "--jobs", "1", "--steps", "9") == ExitCode.FAILED
    output = capsys.readouterr().out
    assert f"the model differs\nTo repeat it: {COMMAND} simulation --seed {RAISES} --count 1 --steps 9\n" in output
    assert f"code -9.\nTo repeat it: {COMMAND} simulation --seed {CRASHES} --count 1" in output
    assert "3 passed, 2 failed" in output


def test_failure_does_not_wait_for_an_earlier_case():
    earlier_children = multiprocessing.active_children()
    assert run_seeds([HANGS, RAISES], "--max-failures", "1") == ExitCode.FAILED
    assert set(multiprocessing.active_children()) <= set(earlier_children)
