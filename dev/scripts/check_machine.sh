#!/usr/bin/env bash
# Checks the requirements of a build, and prints how to install what is missing. Prints the path of Python on stdout.
set -euo pipefail

missing=0
lacks() {
    missing=1
    printf 'missing: %s\n    install it with: %s\n' "$1" "$2" >&2
}

# The install commands for this system's package manager.
if command -v apt-get >/dev/null; then
    compiler='apt-get install build-essential' python_package='apt-get install python3 python3-venv'
elif command -v dnf >/dev/null; then
    compiler='dnf install gcc' python_package='dnf install python3'
elif command -v pacman >/dev/null; then
    compiler='pacman -S base-devel' python_package='pacman -S python'
elif [ "$(uname)" = Darwin ]; then
    compiler='xcode-select --install' python_package='brew install python'
else
    compiler="your system's package manager (gcc or clang)" python_package='https://www.python.org/downloads/'
fi

python=
for candidate in ${PYTHON:-} python3 python3.14 python3.13 python3.12 python3.11; do
    # RocksDB's binding has no source package, and no wheel for Python after 3.14.
    # Run each candidate: version managers put commands on the PATH for versions that they cannot start.
    if "$candidate" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))' >/dev/null 2>&1; then
        python=$(command -v "$candidate")
        break
    fi
done
if [ -z "$python" ]; then
    if found=$(python3 --version 2>/dev/null); then
        # The system's package is the one that was found.
        python_package='https://www.python.org/downloads/, then run: make PYTHON=/path/to/python3 …'
    fi
    lacks "Python 3.11 to 3.14 (found: ${found:-none})" "$python_package"
elif ! "$python" -c 'import venv, ensurepip' >/dev/null 2>&1; then
    version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    if command -v apt-get >/dev/null; then
        lacks "the module venv of Python $version" "apt-get install python$version-venv"
    else
        lacks "the module venv of Python $version" "$python_package"
    fi
fi

command -v cc >/dev/null || lacks 'a C compiler (cc)' "$compiler"

[ "$missing" = 0 ] || exit 1
printf '%s\n' "$python"
