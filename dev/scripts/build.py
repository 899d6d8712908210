"""Installs the dependencies and builds the Rust part. `make build` runs this with the Python of .venv.

With an argument, it installs only that dependency group of pyproject.toml.

It shows one line: the elapsed time and the latest output of the current command. The whole output goes to
.venv/build.log, and is printed only if a command fails.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Thread

LOG = Path(sys.prefix) / "build.log"
RUST = (1, 85)
# Not in .venv, so that `make clean` does not cause another download.
TOOLCHAIN = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quiesce" / "rust"
TOOLCHAIN_URL = os.environ.get("RUSTUP_UPDATE_ROOT") or "https://static.rust-lang.org/rustup"
REACHABLE_WITHIN_S = 10
# Pause between lines if the output is not a terminal.
LINE_EVERY_S = 15

PIP = (sys.executable, "-m", "pip", "install", "--retries", "2")
BIN = Path(sys.prefix) / "bin"
LOCK = Path("requirements.lock")
UV = (BIN / "uv", "pip", "install")
LOCKED_UV = (*UV, "--require-hashes", "--constraints", LOCK)
OFFLINE = "This needs PyPI. Connect this machine to the network, or set PIP_INDEX_URL to a mirror. "

began = time.monotonic()


def show(text: str, *, keep: bool = False) -> None:
    """Show a line with the elapsed time. On a terminal, the next one replaces it unless `keep` is set."""
    minutes, seconds = divmod(int(time.monotonic() - began), 60)
    line = f"{minutes}:{seconds:02}  {text}"
    if sys.stdout.isatty():
        print(f"\r\x1b[K{line[: shutil.get_terminal_size().columns - 1]}", end="\n" if keep else "", flush=True)
    else:
        print(line, flush=True)


def run(title: str, *command: str | Path, env: dict[str, str], remedy: str = "", directory: str = ".") -> None:
    """Run a command and show its latest line. If it fails, print the whole log and the remedy, and exit."""
    latest = ""
    show(title)
    shown_at = time.monotonic()
    with LOG.open("a") as log:
        print("$", shlex.join(map(str, command)), file=log, flush=True)
        process = subprocess.Popen(
            command,
            cwd=directory,
            env=env,
            text=True,
            errors="replace",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

        def read() -> None:
            nonlocal latest
            for line in process.stdout:
                log.write(line)
                latest = re.sub(r"\x1b\[[0-9;]*m|[^ -~]", "", line).strip() or latest

        reader = Thread(target=read, daemon=True)
        reader.start()
        while reader.is_alive():
            reader.join(0.2)
            if sys.stdout.isatty() or time.monotonic() - shown_at >= LINE_EVERY_S:
                show(f"{title}: {latest}" if latest else title)
                shown_at = time.monotonic()
    if process.wait():
        show(f"{title}: failed", keep=True)
        sys.exit(f"{LOG.read_text()}\n{title}: failed. {remedy}The output above is also in {LOG}")


def has_rust(env: dict[str, str]) -> bool:
    """Return whether cargo runs, and rustc is new enough."""
    try:
        subprocess.run(["cargo", "--version"], env=env, capture_output=True, check=True)
        version = subprocess.run(["rustc", "--version"], env=env, capture_output=True, check=True, text=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return False
    return tuple(map(int, re.findall(r"\d+", version)[:2])) >= RUST


def fetch_rust(env: dict[str, str]) -> None:
    """Install a Rust toolchain into the user's cache."""
    version = ".".join(map(str, RUST))
    show(f"There is no Rust {version} or later. Installing it in {TOOLCHAIN}", keep=True)
    run("Installing puccinialin", *PIP, "puccinialin", env=env, remedy=OFFLINE)
    # A dependency of puccinialin, which itself would wait for a minute.
    import httpx

    remedy = (
        f"Install Rust {version} or later with your system's package manager or from https://rustup.rs, and run the "
        "command again. Or set RUSTUP_UPDATE_ROOT and RUSTUP_DIST_SERVER to a mirror. "
    )
    try:
        httpx.head(TOOLCHAIN_URL, timeout=REACHABLE_WITHIN_S)
    except httpx.HTTPError as error:
        show("Downloading Rust: failed", keep=True)
        sys.exit(f"{TOOLCHAIN_URL} cannot be reached: {error}. {remedy}")
    command = (sys.executable, "-m", "puccinialin", "--location", TOOLCHAIN)
    run("Downloading Rust", *command, env=env, remedy=remedy)


def extract_requirement(package: str) -> Path:
    """Return a file with the locked version and the hashes of a package that has no dependencies."""
    path = Path(sys.prefix) / f"{package}.txt"
    [entry] = re.findall(rf"(?m)^{package}==.*(?:\n .*)*", LOCK.read_text())
    path.write_text(entry)
    return path


def install_group(group: str, env: dict[str, str]) -> None:
    run(f"Installing the {group} tools", *LOCKED_UV, "--group", group, env=env, remedy=OFFLINE)


def build(env: dict[str, str]) -> None:
    """Install and build what the command `quiesce` needs."""
    run("Installing uv", *PIP, "--require-hashes", "-r", extract_requirement("uv"), env=env, remedy=OFFLINE)
    install_group("build", env)
    if not has_rust(env):
        env |= {"RUSTUP_HOME": str(TOOLCHAIN / "rustup"), "CARGO_HOME": str(TOOLCHAIN / "cargo")}
        env["PATH"] = f"{TOOLCHAIN / 'cargo' / 'bin'}:{env['PATH']}"
        if not has_rust(env):
            fetch_rust(env)
    develop = (BIN / "maturin", "develop", "--release", "--locked", "--uv")
    download = (
        *LOCKED_UV,
        "--compile-bytecode",
        "-r",
        "deploy/requirements.lock",
        "-r",
        extract_requirement("pyarrow"),
    )
    with ThreadPoolExecutor(1) as threads:
        downloading = threads.submit(run, "Installing the dependencies", *download, env=env, remedy=OFFLINE)
        run("Compiling the Rust part", *develop, "--skip-install", env=env, directory="core")
        downloading.result()
    # The client comes before the core, because maturin would otherwise look for it on PyPI.
    editable = ("--no-deps", "--no-build-isolation", "--editable", "./client", "--editable", ".")
    run("Installing the client and the daemons", *UV, *editable, env=env)
    run("Installing the core", *develop, env=env, directory="core")


def main() -> None:
    LOG.write_text("")
    # A progress bar would be most of the log.
    env = {"UV_SYSTEM_CERTS": "true", **os.environ, "VIRTUAL_ENV": sys.prefix, "PIP_PROGRESS_BAR": "off"}
    env.pop("CONDA_PREFIX", None)
    # uv does not read the settings of pip.
    if mirror := env.get("PIP_INDEX_URL"):
        env.setdefault("UV_DEFAULT_INDEX", mirror)
    if group := "".join(sys.argv[1:]):
        install_group(group, env)
        show(f"The {group} tools are installed.", keep=True)
    else:
        build(env)
        show("Quiesce is built.", keep=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("\nInterrupted. The next build continues here.")
