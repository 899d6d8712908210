# `make help` lists the targets. `make demo` and `make test` need only Python 3.14, Rust 1.100 and a C compiler.
# `make lint` and `make format` also need clippy and rustfmt.
SHELL := /bin/bash
.SHELLFLAGS := -o pipefail -c
.DELETE_ON_ERROR:
.NOTPARALLEL:
.DEFAULT_GOAL := help

# A shell that was opened before rustup was installed does not have ~/.cargo/bin on its PATH.
# Debian installs haproxy and nginx in /usr/sbin, which is only on the PATH of root.
export PATH := $(HOME)/.cargo/bin:$(PATH):/usr/sbin
# Let Python cache its bytecode, because each process would otherwise take twice as long to start.
export PYTHONDONTWRITEBYTECODE :=
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Let uv trust the system's certificates, and use the same mirror as pip.
export UV_SYSTEM_CERTS ?= true
ifdef PIP_INDEX_URL
export UV_DEFAULT_INDEX ?= $(PIP_INDEX_URL)
endif
# Always install into .venv, even if another environment is active.
export UV_PROJECT_ENVIRONMENT := $(CURDIR)/.venv
export UV_PYTHON := $(CURDIR)/.venv/bin/python

BIN := .venv/bin
UV := $(BIN)/uv
# Prints the versions and hashes from uv.lock in pip's format, without our own distributions.
EXPORT_LOCK := $(UV) export --frozen --no-header --no-emit-workspace --no-default-groups
PYTEST := $(BIN)/python -m pytest --durations=10
# The build of raft-rs needs protoc, which is installed in .venv.
CARGO := PATH="$(CURDIR)/$(BIN):$$PATH" cargo
CARGO_MANIFEST := --manifest-path core/native/Cargo.toml
# maturin configures PyO3 through variables that clippy lacks. If both shared the output of PyO3's build scripts, each
# would invalidate it, and the next build would compile PyO3 again. Another optimization level gets its own output.
SEPARATE_PYO3 := $(foreach crate,pyo3 pyo3-ffi,--config profile.release.package.$(crate).opt-level=0)
BASELINE := tests/compat/upgrade
say = @printf '\n==> %s\n' '$(1)'

.PHONY: help help-all
help:
	@echo 'make test       Most unit and integration tests, and one scenario for each promise'
	@echo '.ci/run         Also the linters, the guides, OrientDB, the simulation, and more scenarios with faults'
	@echo 'make test-long  The tests that are too slow for .ci/run; PARTS="backup archive" runs only these parts'
	@echo
	@echo 'make demo       Back up under load through gRPC and on a schedule, undo a mistake, lose the cluster, restore it'
	@echo 'make build      Build the command .venv/bin/quiesce'
	@echo 'make lint       Check style, types, structure and generated files; see also `make format` and `make generate`'
	@echo 'make docs       Build the documentation site in build/site'
	@echo 'make help-all   List all targets: single suites, benchmarks, packages'

# Lists each target that has a `##` comment, below the `##@` headings. A semicolon in a comment starts a new line.
help-all:
	@awk -F ':.*## ' '/^##@/ {printf "\n%s\n", substr($$0, 5)} \
		/^[a-z0-9-]+:.*## / {gsub(/; /, sprintf("\n%27s", ""), $$2); printf "  %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

##@ Build and try

# Without build isolation, the build uses the tools of the group `build`, whose hashes have been checked.
.PHONY: build
build: group-build ## Create .venv, install the dependencies, and build the command .venv/bin/quiesce
	@$(UV) sync --frozen --inexact --no-default-groups --no-build-isolation

.PHONY: demo
demo: build ## Back up under load, undo a wrong UPDATE, lose the cluster, and restore it; KEEP=1 keeps the cluster and its load running until you press Enter
	@$(BIN)/python -m dev.demo $(if $(KEEP),--keep)

.PHONY: install-grpcurl
install-grpcurl: build ## Build Quiesce, and install grpcurl in .venv/bin
	@$(BIN)/python dev/scripts/install_tools.py grpcurl

.PHONY: install-minio
install-minio: build group-test
	@$(BIN)/python dev/scripts/install_tools.py minio

.PHONY: install-tools
install-tools: build group-test ## Install the programs for the suites beyond `make test`, such as Helm; needs Go and npm
	@$(BIN)/python dev/scripts/install_tools.py minio grpcurl extended

.PHONY: clean
clean: ## Remove .venv and everything that was built or written by a run
	rm -rf .venv core/native/target demo-output build dist .mypy_cache .ruff_cache .import_linter_cache .pytest_cache .hypothesis
	find . -name __pycache__ -prune -exec rm -rf {} +
	rm -f core/quiesce_core/_native*.so

##@ Tests

# conftest.py selects the tests and installs MinIO, so that a plain `pytest` does the same.
.PHONY: test
test: build group-test ## Run most unit and integration tests, and one scenario for each promise; OPTIONS=--random-order
	$(call say,one scenario for each promise$(,) integration tests and unit tests)
	@$(PYTEST) $(OPTIONS)

.PHONY: test-extended
test-extended: install-tools group-lint group-docs ## Run more faults for each promise, the guides, and the tests that need other programs or root
	$(call say,scenarios with faults$(,) guides$(,) and tests with other programs)
	@$(PYTEST) tests/e2e tests/integration tests/unit -m "extended and not long" -n 4 $(OPTIONS)

.PHONY: test-long
test-long: install-tools group-lint group-docs ## Run the tests that are too slow for .ci/run; PARTS="backup archive"; OPTIONS=--list names the parts
	@$(BIN)/python -m tests.support.long_parts $(OPTIONS) $(PARTS)

.PHONY: test-exhaustive
test-exhaustive: install-tools ## Run the unit tests with all their cases, where `make test` runs a sample
	@EXHAUSTIVE=1 $(BIN)/python -m pytest tests/unit tests/integration -n 2

COVERAGE_TESTS ?= tests/e2e tests/compat/interop tests/integration tests/unit
.PHONY: coverage
coverage: install-tools group-lint group-docs ## Measure which lines and branches the tests of CI run, also in daemons; writes build/coverage/html
	@$(BIN)/coverage erase
	@$(BIN)/coverage run -m pytest $(COVERAGE_TESTS) -m "not long" -n 2
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage html --quiet
	@$(BIN)/coverage report

##@ Tests with generated faults and inputs; for the others, run: .venv/bin/python -m tests.robustness

.PHONY: test-power-cuts
test-power-cuts: build group-test ## Cut the power of commands and clusters at their fsyncs (needs root); OPTIONS="-k init"
	$(call say,power cuts on loop-mounted file systems)
	@EXHAUSTIVE=1 $(BIN)/python -m pytest tests/robustness/power_cuts $(OPTIONS)

FUZZ_COUNTERS := level=3 inline-8bit-counters pc-table trace-compares
.PHONY: test-fuzz
test-fuzz: build group-test ## Fuzz the native parsers with libFuzzer; OPTIONS="--only patterns --minutes 5"
	@test -d build/fuzz/python || $(UV) pip install --quiet --no-deps --target build/fuzz/python atheris==3.1.0
	@PYO3_PYTHON=$(CURDIR)/$(BIN)/python PYO3_BUILD_EXTENSION_MODULE=1 $(CARGO) rustc --quiet --release --locked \
		--features extension-module $(CARGO_MANIFEST) --target-dir build/fuzz -- \
		--cfg fuzzing -Coverflow-checks -Cpasses=sancov-module $(FUZZ_COUNTERS:%=-Cllvm-args=-sanitizer-coverage-%)
	@$(BIN)/python -m tests.robustness fuzz $(OPTIONS)

##@ Tests with other programs and versions

.PHONY: test-interop
test-interop: build group-test ## Compare exports and SQL with OrientDB; needs Java and Maven; SEEDS=500 QUERIES=10000 CHANGES=2000 SEED=1000
	$(call say,interoperability with OrientDB)
	@$(PYTEST) tests/compat/interop -n 2 -m "not long" $(if $(QUERIES)$(CHANGES),-o faulthandler_timeout=0)

.PHONY: test-spark
test-spark: install-tools ## Let Spark read Parquet exports, and run its part of the guide; downloads pyspark, and needs Java
	@test -d build/spark || $(UV) pip install --quiet --target build/spark pyspark==4.3.0
	@SPARK=1 PYTHONPATH=$(CURDIR)/build/spark $(BIN)/python -m pytest tests/compat/interop/test_parquet.py tests/e2e/pages -k parquet

# conftest.py gives these packages to the tests and to the applications that they start. Daemons and commands keep the
# versions in .venv. The tests also import the servers' code, whose two gRPC services must match the version of grpcio.
# The shipped parser tables are only valid for the version of lark in uv.lock.
CLIENT_TESTS := tests/e2e/clients/test_processes.py tests/integration/client tests/unit/client \
	--ignore tests/unit/client/sql/test_parser_tables.py
RESOLUTION ?= lowest-direct
CLIENT_PACKAGES := build/client-packages/$(RESOLUTION)
.PHONY: test-client-versions
test-client-versions: build group-test ## Test the client with the oldest dependencies that it allows; RESOLUTION=highest for the newest
	$(call say,the client with other versions of its dependencies: $(RESOLUTION))
	@rm -rf $(CLIENT_PACKAGES)
	@sed -nE 's/.*"grpcio(>=[0-9.]+)".*/grpcio-health-checking\1\ngrpcio-reflection\1/p' client/pyproject.toml | \
		$(UV) pip install --target $(CLIENT_PACKAGES) --resolution $(RESOLUTION) -r client/pyproject.toml -r -
	@CLIENT_PACKAGES=$(CURDIR)/$(CLIENT_PACKAGES) $(PYTEST) $(CLIENT_TESTS) -n 4 \
		-k "not for_long and not beside_a_busy_process" $(OPTIONS)

# Each version gets an environment of its own, which takes all other packages from .venv.
COMPLETION_QUEUE_TESTS := tests/e2e/security/test_transports.py tests/e2e/floods/test_call_floods.py
.PHONY: test-grpcio
test-grpcio: install-minio ## Test the client and the server's completion queue with the oldest and the newest grpcio that each allows
	@set -e; packages=$$($(BIN)/python -c 'import site; print(site.getsitepackages()[0])'); \
	for resolution in lowest-direct highest; do \
		$(MAKE) --no-print-directory test-client-versions RESOLUTION=$$resolution; \
		environment=build/grpcio/$$resolution; \
		$(BIN)/python -m venv --clear --without-pip $$environment; \
		grep -o '"grpcio[^"]*"' core/pyproject.toml | tr -d '"' | \
			$(UV) pip install --python $$environment --resolution $$resolution --requirements -; \
		echo "import site; site.addsitedir('$$packages')" >$$(echo $$environment/lib/*/site-packages)/base.pth; \
		$$environment/bin/python -m pytest $(COMPLETION_QUEUE_TESTS) -k "not default-timeouts" $(OPTIONS); \
	done

.PHONY: kubernetes
kubernetes: build group-test deb ## Run the chart on real kubelets, Compose on Docker, and the package under systemd; needs root, mmdebstrap and Go
	@$(BIN)/python dev/scripts/install_tools.py lab
	@$(BIN)/python -m pytest tests/compat/kubernetes --exitfirst -o faulthandler_timeout=0 $(OPTIONS)

##@ Code and dependencies

.PHONY: lint
lint: lint-proto lint-javascript lint-workflows ## Check style, types, generated files, structure, protocol, page, workflows and Rust
	$(call say,ruff)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	$(call say,mypy)
	@$(BIN)/mypy --num-workers 2
	$(call say,generated files: lock files$(,) protocol code$(,) the SQL parser and the reference pages)
	@$(UV) lock --check --offline --default-index https://pypi.org/simple
	@$(EXPORT_LOCK) | cmp - deploy/requirements.lock && $(EXPORT_LOCK) --only-group bootstrap | cmp - dev/bootstrap.lock || \
		{ echo 'The lock files for pip differ from uv.lock. Run `make generate`.'; exit 1; }
	@$(BIN)/python -m dev.scripts.generate_proto --check
	@$(BIN)/python -m dev.scripts.generate_parser --check
	@$(BIN)/python -m dev.scripts.generate_blocking --check
	@$(BIN)/python -m dev.scripts.generate_docs --check
	@$(BIN)/python -m tests.support.guarantees --check
	$(call say,structure: layers$(,) cycles and names)
	@$(BIN)/lint-imports --no-logo
	@$(BIN)/python -m dev.scripts.check_structure
	$(call say,Rust: format and clippy)
	@cargo fmt $(CARGO_MANIFEST) --check
	@$(CARGO) clippy $(SEPARATE_PYO3) --quiet --release --locked --all-targets $(CARGO_MANIFEST) -- -D warnings

.PHONY: lint-proto lint-javascript lint-workflows install-linters
lint-proto: build group-lint
	$(call say,proto: style$(,) and compatibility with the baseline)
	@$(BIN)/buf lint proto
	@$(BIN)/buf breaking proto --against $(BASELINE)/protocol.binpb || \
		{ echo 'If this break is intended, say in CHANGELOG.md how to move, and run `make record-baseline`.'; exit 1; }

lint-javascript: install-linters
	$(call say,JavaScript of the status page)
	@PATH="$(BIN):$$PATH" biome lint --error-on-warnings cli/quiesce_cli/web/page

lint-workflows: install-linters
	$(call say,workflows and hooks)
	@PATH="$(BIN):$$PATH" actionlint
	@$(BIN)/pre-commit validate-config .pre-commit-config.yaml

install-linters: build group-lint
	@$(BIN)/python dev/scripts/install_tools.py lint

.PHONY: format
format: build group-lint ## Format Python and Rust
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format .
	@cargo fmt $(CARGO_MANIFEST)

.PHONY: generate
generate: build group-lint ## Generate the protocol code, the blocking clients, the SQL parser, the reference pages and pip's lock files
	@$(EXPORT_LOCK) >deploy/requirements.lock
	@$(EXPORT_LOCK) --only-group bootstrap >dev/bootstrap.lock
	@$(BIN)/python -m dev.scripts.generate_proto
	@$(BIN)/python -m dev.scripts.generate_parser
	@$(BIN)/python -m dev.scripts.generate_blocking
	@$(BIN)/python -m dev.scripts.generate_docs
	@$(BIN)/python -m tests.support.guarantees

.PHONY: record-baseline
record-baseline: build group-lint ## Accept an intended break of the protocol, settings, errors or exit codes
	@$(BIN)/buf build proto --exclude-source-info -o $(BASELINE)/protocol.binpb
	@$(BIN)/python -m tests.compat.upgrade.interface

.PHONY: install-hooks
install-hooks: build group-lint ## Run the quick linters before each commit
	@$(BIN)/pre-commit install

# Without --strict, pip-audit succeeds even if it could not look up a single package.
.PHONY: audit
audit: build ## Look for known vulnerabilities in the dependencies; needs the internet, and cargo-deny
	@$(UV) pip install --quiet pip-audit
	@mkdir -p build && $(EXPORT_LOCK) --all-extras --all-groups >build/requirements.txt
	@$(BIN)/pip-audit --strict --disable-pip --require-hashes --requirement build/requirements.txt
	@cd core/native && cargo deny check

##@ Documentation and benchmarks

.PHONY: docs
docs: build group-docs ## Build the documentation site in build/site; any warning is an error
	$(call say,documentation site)
	@$(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env --doctree-dir build/doctrees docs build/site

.PHONY: docs-interop
docs-interop: build group-test ## Compare all exports and HTTP requests with OrientDB, and write docs/interop.md and docs/http.md
	@$(BIN)/python -m tests.compat.interop
	@WRITE_TABLE=1 $(BIN)/python -m pytest tests/compat/interop/test_http.py

.PHONY: bench
bench: install-tools ## Compare with etcd, PostgreSQL, OrientDB and restic, and write docs/benchmarks/results.md; takes about two hours, and needs Go, Java, pgBackRest and root; CASES="requests sql"
	@$(BIN)/python dev/scripts/install_tools.py bench
	@$(BIN)/python -m dev.benchmarks --publish $(CASES)

##@ Packages

.PHONY: package
package: deb sbom ## Write the wheels, the Debian package and the SBOM to dist/

# The server's wheel is built from its source distribution; dev/scripts/hatch_build.py explains why.
.PHONY: wheel
wheel: group-build ## Write the wheels of client, core and server to dist/, and the lock file of their dependencies
	@mkdir -p dist && rm -f dist/*.whl && cp deploy/requirements.lock dist/
	@$(UV) build --quiet --no-build-isolation --wheel client
	@$(UV) build --quiet --no-build-isolation --wheel core -C maturin.build-args='--compatibility manylinux_2_34'
	@$(UV) build --quiet --no-build-isolation .
	@rm dist/quiesce_server-*.tar.gz

.PHONY: deb
deb: build wheel ## Write a Debian package to dist/; needs Go
	@dev/scripts/build_deb.sh

.PHONY: sbom
sbom: build ## Write dist/quiesce.cdx.json, a list of the dependencies in the format CycloneDX
	@$(UV) pip install --quiet cyclonedx-bom
	@mkdir -p dist && $(BIN)/cyclonedx-py requirements deploy/requirements.lock --pyproject pyproject.toml -o dist/quiesce.cdx.json

ENGINE ?= docker
.PHONY: image
image: ## Build the container image quiesce; ENGINE=podman or buildah, BASE="another image of Debian with Python 3.14", RUST="another image of Rust"
	@$(ENGINE) build --file deploy/Containerfile $(if $(BASE),--build-arg BASE=$(BASE)) $(if $(RUST),--build-arg RUST=$(RUST)) --tag quiesce .

.PHONY: chart
chart: ## Write the Helm chart to dist/; needs Helm, for example from `make install-tools`
	@PATH="$(BIN):$$PATH" helm package --destination dist deploy/helm/quiesce

$(UV):
	@python=$$(dev/scripts/check_machine.sh) && { test -e $(BIN)/python || "$$python" -m venv --without-pip .venv; }
	@echo "Building in .venv. The first build takes a few minutes, because it compiles the Rust module."
	@$(BIN)/python -m ensurepip >/dev/null
	@$(BIN)/python -m pip install --quiet --require-hashes --requirement dev/bootstrap.lock

# Installs the product's dependencies and one dependency group of pyproject.toml. If nothing is missing, this takes a
# fraction of a second. `uv sync` must not download them, because it ignores a mirror or writes it into uv.lock.
group-%: $(UV)
	@$(EXPORT_LOCK) --all-extras --group $* | $(UV) pip install --quiet --no-deps --require-hashes --requirements -

# `quiesce` must start quickly even where Python cannot write its bytecode cache.
group-build: export UV_COMPILE_BYTECODE := true

# `$(,)` stands for a comma inside an argument of `call`, where a plain comma would start the next argument.
, := ,
