# The quick part of `make lint`, before each commit. `make install-hooks` installs it.
# The hooks use the tools in .venv, so their versions are those of CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: proto
        name: buf
        entry: make --silent lint-proto
        language: system
        files: ^proto/
        pass_filenames: false
      - id: page-and-workflows
        name: biome and actionlint
        entry: make --silent lint-javascript lint-workflows
        language: system
        files: ^(cli/quiesce_cli/web/page|\.github)/
        pass_filenames: false
      - id: rustfmt
        name: cargo fmt
        entry: cargo fmt --manifest-path core/native/Cargo.toml
        language: system
        types: [rust]
        pass_filenames: false
