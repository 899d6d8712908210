#!/usr/bin/env bash
# Checks the requirements of a build, and prints how to install what is missing. Prints the path of Python on stdout.
set -euo pipefail

missing=0
lacks() {
    missing=1
    printf 'missing: %s\n    install it with: %s\n' "$1" "$2" >&2
}

# The install command for this system's package manager.
if command -v apt-get >/dev/null; then
    compiler='apt-get install build-essential'
elif command -v dnf >/dev/null; then
    compiler='dnf install gcc'
elif command -v pacman >/dev/null; then
    compiler='pacman -S base-devel'
elif [ "$(uname)" = Darwin ]; then
    compiler='xcode-select --install'
else
    compiler="your system's package manager (gcc or clang)"
fi

# RocksDB's binding has no source package, and no wheel for a later Python.
python_version=$(<.python-version)
python=
for candidate in ${PYTHON:-} python3 "python$python_version"; do
    # Run each candidate: version managers put commands on the PATH for versions that they cannot start.
    if [[ $("$candidate" --version 2>/dev/null) == "Python $python_version."* ]]; then
        # A version manager's link may be in a home directory, where the daemons of other users cannot follow it.
        python=$("$candidate" -c 'import os, sys; print(os.path.realpath(sys.executable))')
        break
    fi
done
if [ -z "$python" ]; then
    found=$(python3 --version 2>/dev/null) || found=none
    lacks "Python $python_version (found: $found)" \
        'https://www.python.org/downloads/, then run: make PYTHON=/path/to/python3 …'
elif ! "$python" -c 'import venv, ensurepip' >/dev/null 2>&1; then
    # Debian and Ubuntu have a separate package for it.
    lacks "the module venv of Python $python_version" "apt-get install python$python_version-venv"
fi

# Cargo checks its version too, but only after the dependencies have been installed, and without naming the remedy.
[[ $(<core/native/Cargo.toml) =~ rust-version\ =\ \"1\.([0-9]+) ]]
required_minor=${BASH_REMATCH[1]}
# If cargo is installed but fails, as with a rustup that has no toolchain, its own message has the remedy.
found=$(command -v cargo >/dev/null && cargo --version) || found=none
if ! [[ $found =~ ^cargo\ 1\.([0-9]+) ]] || ((BASH_REMATCH[1] < required_minor)); then
    lacks "Rust 1.$required_minor or later (found: $found)" 'https://rustup.rs, or if you have rustup: rustup update'
fi

command -v cc >/dev/null || lacks 'a C compiler (cc)' "$compiler"

[ "$missing" = 0 ] || exit 1
printf '%s\n' "$python"
