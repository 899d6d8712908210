# Builds what a user installs without a compiler. A tag such as v0.7.0 also pushes the image, and drafts a release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    name: ${{ matrix.architecture }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: |
          for file in pyproject.toml core/pyproject.toml client/pyproject.toml; do
            grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" "$file"
          done
          grep -Fx "version: ${GITHUB_REF_NAME#v}" deploy/helm/quiesce/Chart.yaml
      # Build on an old glibc, so that a new version of Rust cannot link symbols that manylinux_2_34 lacks.
      - name: Build the wheels and the packages on Debian 12
        run: |
          mkdir build
          docker cp "$(docker create docker.io/library/golang:1.27-bookworm):/usr/local/go" build/go
          docker cp "$(docker create docker.io/library/rust:1.100-bookworm):/usr/local/rustup/toolchains" build/rust
          docker run --rm --volume "$PWD:/src" --workdir /src docker.io/library/python:3.14-bookworm bash -ec '
            PATH=$PATH:/src/build/go/bin:$(echo /src/build/rust/*/bin)
            make package'
      - name: Build the image
        run: |
          make image
          docker save --output image.tar quiesce
      - name: Install each of them without a compiler
        run: |
          docker run --rm quiesce --version
          docker run --rm --volume "$PWD/dist:/dist:ro" docker.io/library/debian:forky-slim bash -ec '
            apt-get update
            apt-get install --yes --no-install-recommends python3-venv /dist/quiesce_*python3.14_*.deb
            python3 -m venv /wheels
            /wheels/bin/pip install --require-hashes -r /dist/requirements.lock
            /wheels/bin/pip install --no-index /dist/*.whl
            for python in /opt/quiesce/bin/python /wheels/bin/python; do
              "$python" -c "import quiesce_node.daemon, quiesce_coordinator.daemon"
            done'
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: |
            dist
            image.tar

  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: build
      - name: Name the image
        run: echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      - name: Collect the files, with a chart that uses this image
        run: |
          cp -r build/arm64/dist .
          cp -r build/amd64/dist .
          sed -i "s|^image: .*|image: $IMAGE|" deploy/helm/quiesce/values.yaml
          make chart
          cd dist
          sha256sum -- * >../SHA256SUMS
      - name: Push the image
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for architecture in amd64 arm64; do
            docker load --input "build/$architecture/image.tar"
            docker tag quiesce "$IMAGE-$architecture"
            docker push "$IMAGE-$architecture"
          done
          docker buildx imagetools create --tag "$IMAGE" "$IMAGE-amd64" "$IMAGE-arm64"
      - name: Draft the release
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "The image is $IMAGE. See CHANGELOG.md." dist/* SHA256SUMS
