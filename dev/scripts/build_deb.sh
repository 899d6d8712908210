#!/usr/bin/env bash
# Builds the Debian package in dist/ from the wheels there. `make deb` runs this. It needs Go for nfpm.
set -euo pipefail
PYTHON=$(<.python-version)
NFPM=github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.48.0

bin=$PWD/.venv/bin
wheel=$(echo dist/quiesce_server-*.whl)
VERSION=$(cut -d- -f2 <<<"$wheel")
ARCH=$(dpkg --print-architecture)
export PYTHON VERSION ARCH

rm -rf build/deb
root=build/deb
home=$root/opt/quiesce
mkdir -p "$home/bin" "$root/usr/lib/systemd/system" "$root/usr/share/doc/quiesce"

# A virtual environment, made by hand because this machine may have its Python in another place.
ln -s "/usr/bin/python$PYTHON" "$home/bin/python"
printf 'home = /usr/bin\ninclude-system-site-packages = false\nversion = %s\n' "$PYTHON" >"$home/pyvenv.cfg"
printf '#!/opt/quiesce/bin/python\nfrom quiesce_cli.__main__ import main\n\nmain()\n' >"$home/bin/quiesce"
chmod +x "$home/bin/quiesce"
into=("$bin/uv" pip install --quiet --python-version "$PYTHON" --python-platform "$(uname -m)-manylinux_2_34"
    --only-binary ":all:" --target "$home/lib/python$PYTHON/site-packages")
"${into[@]}" --require-hashes -r deploy/requirements.lock
"${into[@]}" --no-deps dist/quiesce*.whl
# Programs of the dependencies, for the Python of this machine.
rm -rf "$home/lib/python$PYTHON/site-packages/bin"

cp deploy/systemd/*.service "$root/usr/lib/systemd/system/"
cp -r docs "$home/"
cp LICENSE "$root/usr/share/doc/quiesce/copyright"
complete() { mkdir -p "$root/usr/share/$2" && "$bin/quiesce" completion "$1" >"$root/usr/share/$2/$3"; }
complete bash bash-completion/completions quiesce
complete zsh zsh/vendor-completions _quiesce
complete fish fish/vendor_completions.d quiesce.fish

go run "$NFPM" package --config deploy/debian/nfpm.yaml --packager deb --target dist/
