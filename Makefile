# Everything here works on a machine with Python 3.11+ and a C compiler; `make help` lists the targets.
# `make lint` and `make format` also need cargo with clippy and rustfmt.
SHELL := /bin/bash
.DELETE_ON_ERROR:
.NOTPARALLEL:
.DEFAULT_GOAL := help

# rustup installs here, and a shell opened before that does not have it on its PATH.
# Debian has haproxy in /usr/sbin, which is not on the PATH of users.
export PATH := $(HOME)/.cargo/bin:$(PATH):/usr/sbin
# raft-rs compiles its messages with protoc, which comes as a wheel.
export PROTOC := $(CURDIR)/.venv/bin/protoc
# Without compiled modules each process takes twice as long to start, and tests start hundreds.
export PYTHONDONTWRITEBYTECODE :=
export PIP_DISABLE_PIP_VERSION_CHECK := 1

BIN := .venv/bin
CREATED := .venv/.created
BUILT := .venv/.built
# The dependency groups of pyproject.toml. The linters also read the tests.
TEST_GROUP := .venv/.group-test
LINT_GROUP := $(TEST_GROUP) .venv/.group-lint
DOCS_GROUP := .venv/.group-docs
# Tests wait much of their time, so more of them run than there are processors.
PYTEST := $(BIN)/python -m pytest -n 4 --durations=10
RUST := core/native/Cargo.toml $(wildcard core/native/Cargo.lock) $(shell find core/native/src -name '*.rs')
CARGO_MANIFEST := --manifest-path core/native/Cargo.toml
REPORTS := build/test-reports
BASELINE := tests/compat/upgrade
say = @printf '\n==> %s\n' '$(1)'

.PHONY: help help-all
help:
	@echo 'make test      Unit and integration tests, and one scenario for each promise'
	@echo '.ci/run        That, lint, guides, OrientDB, the simulation, and the scenarios with faults'
	@echo 'make test-all  All unit, integration and e2e tests, and 40 crashes; continues after an interruption'
	@echo
	@echo 'make demo      Back up under load through gRPC and on a schedule, undo a mistake, lose the cluster, restore it'
	@echo 'make build     Build the command .venv/bin/quiesce'
	@echo 'make lint      Check style, types, structure and generated files; `make format` and `make generate` repair some'
	@echo 'make docs      Build the documentation site in build/site'
	@echo 'make help-all  List all targets: single suites, benchmarks, packages'

# `##@` begins a group. In the description of a target, a semicolon begins a new line.
help-all:
	@awk -F ':.*## ' '/^##@/ {printf "\n%s\n", substr($$0, 5)} \
		/^[a-z0-9-]+:.*## / {gsub(/; /, sprintf("\n%27s", ""), $$2); printf "  %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

##@ Build and try

.PHONY: build
build: $(BUILT) ## Create .venv, install the dependencies, and build the command .venv/bin/quiesce

.PHONY: demo
demo: $(BUILT) ## Back up under load, undo a wrong UPDATE, lose the cluster, and restore it
	@$(BIN)/python -m dev.demo

.PHONY: install-tools
install-tools: $(TEST_GROUP) ## Install the programs that tests need, such as MinIO and Helm, in build/tools
	@$(BIN)/python dev/scripts/install_tools.py test

.PHONY: clean
clean: ## Remove .venv and everything that was built or written by a run
	rm -rf .venv core/native/target demo-output build dist .mypy_cache .ruff_cache .import_linter_cache .pytest_cache .hypothesis
	find . -name __pycache__ -prune -exec rm -rf {} +
	rm -f core/quiesce_core/_native*.so

##@ Tests

# The scenarios come first, so that the other tests run while they wait.
.PHONY: test
test: install-tools ## Run the unit and integration tests, and one scenario for each promise; OPTIONS=--random-order
	$(call say,one scenario for each promise$(,) integration tests and unit tests)
	@$(PYTEST) tests/e2e/promises tests/integration tests/unit -m "not long" --junitxml=$(REPORTS)/test.xml $(OPTIONS)
	@$(BIN)/python -m tests.support.skipped $(REPORTS)/test.xml

.PHONY: test-e2e
test-e2e: install-tools $(LINT_GROUP) $(DOCS_GROUP) ## Run the other scenarios of CI: faults for each promise, the guides, the wheels
	$(call say,scenarios with faults$(,) and guides)
	@$(PYTEST) tests/e2e --ignore tests/e2e/promises -m "not long" --junitxml=$(REPORTS)/e2e.xml $(OPTIONS)

.PHONY: test-all
test-all: install-tools $(LINT_GROUP) $(DOCS_GROUP) ## Run all unit, integration and e2e tests, and 40 crashes; SHARDS="backup archive"
	@$(BIN)/python -m tests.support.shards $(SHARDS)

.PHONY: test-exhaustive
test-exhaustive: install-tools ## Run the unit tests with all their cases, where `make test` runs a sample
	@EXHAUSTIVE=1 $(BIN)/python -m pytest tests/unit tests/integration -n 2

COVERAGE_TESTS ?= tests/e2e tests/compat/interop tests/integration tests/unit
.PHONY: coverage
coverage: install-tools $(LINT_GROUP) $(DOCS_GROUP) ## Measure which lines and branches the tests of CI run, also in daemons; writes build/coverage/html
	@$(BIN)/coverage erase
	@$(BIN)/coverage run -m pytest $(COVERAGE_TESTS) -m "not long" -n 2
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage html --quiet
	@$(BIN)/coverage report

##@ Tests with generated faults and inputs

.PHONY: test-simulation
test-simulation: $(TEST_GROUP) ## Simulate whole clusters with faults of networks, disks and clocks; SEEDS=200 SEED=7
	@$(BIN)/python -m tests.robustness.simulation --seeds $(or $(SEEDS),200) $(if $(SEED),--first $(SEED))

# How long the chaos test and the search for costly requests run, at least.
MINUTES ?= 2
.PHONY: test-chaos
test-chaos: install-tools ## Kill, suspend and partition real nodes, and check linearizability; MINUTES=2 SEED=7 RECOVERY_POINTS=0 STANDBY=1
	$(call say,chaos test: $(MINUTES) minutes of faults)
	@$(BIN)/python -m tests.robustness.chaos --minutes $(MINUTES) $(if $(STANDBY),--standby --nodes 3) $(if $(RECOVERY_POINTS),--points $(RECOVERY_POINTS)) $(if $(SEED),--seed $(SEED))

.PHONY: test-crashes
test-crashes: $(TEST_GROUP) ## Kill or suspend a daemon at each failpoint of a backup or recovery; SAMPLE=4 POINTS="part of a name"
	@$(BIN)/python -m tests.robustness.crashes $(if $(SAMPLE),--sample $(SAMPLE)) $(POINTS)

.PHONY: test-power-cuts
test-power-cuts: $(TEST_GROUP) ## Cut the power of commands and clusters at their fsyncs (needs root); SAMPLE=1 OPTIONS="-k init"
	$(call say,power cuts on loop-mounted file systems)
	@EXHAUSTIVE=$(if $(SAMPLE),,1) $(BIN)/python -m pytest tests/robustness/power_cuts $(OPTIONS)

.PHONY: test-disk-damage
test-disk-damage: $(TEST_GROUP) ## Damage the files of one node of three under load; SEEDS=500 SEED=7
	$(call say,damaged files)
	@$(BIN)/python -m tests.robustness.disk_damage --count $(or $(SEEDS),500) $(if $(SEED),--seed $(SEED))

.PHONY: test-slow-networks
test-slow-networks: install-tools ## Back up, copy, archive, prune and restore over slow or interrupted links; SEEDS=200 SEED=7
	@$(BIN)/python -m tests.robustness.slow_networks --count $(or $(SEEDS),200) $(if $(SEED),--seed $(SEED))

.PHONY: test-backup-histories
test-backup-histories: $(TEST_GROUP) ## Compare each recovery point of generated backup histories with a model; SEEDS=2000 SEED=7
	@$(BIN)/python -m tests.robustness.backup_histories --count $(or $(SEEDS),2000) $(if $(SEED),--seed $(SEED))

.PHONY: test-undos
test-undos: $(TEST_GROUP) ## Compare generated undos and recoveries with a model; SEEDS=500 in one process, REAL=20 with daemons, SEED=7
	@$(BIN)/python -m tests.robustness.undos $(if $(SEEDS),--count $(SEEDS)) $(if $(REAL),--real $(REAL)) $(if $(SEED),--seed $(SEED))

.PHONY: test-costly-requests
test-costly-requests: $(TEST_GROUP) ## Search for the requests that take the most processor time; MINUTES=2 SEED=7
	@$(BIN)/python -m tests.robustness.costly_requests --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

TARGETS ?= documents messages patterns
FUZZ_SECONDS ?= 300
FUZZ_COUNTERS := level=3 inline-8bit-counters pc-table trace-compares
.PHONY: test-fuzz
test-fuzz: $(TEST_GROUP) ## Fuzz the native parsers with libFuzzer; TARGETS=patterns FUZZ_SECONDS=300
	@test -d build/fuzz/python || $(BIN)/python -m pip install --quiet --no-deps --target build/fuzz/python atheris==3.0.0
	@PYO3_PYTHON=$(CURDIR)/$(BIN)/python PYO3_BUILD_EXTENSION_MODULE=1 cargo rustc --quiet --release --locked \
		--features extension-module $(CARGO_MANIFEST) --target-dir build/fuzz -- \
		-Coverflow-checks -Cpasses=sancov-module $(FUZZ_COUNTERS:%=-Cllvm-args=-sanitizer-coverage-%)
	@for target in $(TARGETS); do $(BIN)/python -m tests.robustness.fuzz $$target --seconds $(FUZZ_SECONDS) || exit; done

.PHONY: test-mutants
test-mutants: install-tools ## Plant deliberate bugs in a copy of the code, and check that the tests fail; SAMPLE=8 MUTANTS="part of a name"
	@$(BIN)/python -m tests.robustness.mutants $(if $(SAMPLE),--sample $(SAMPLE)) $(MUTANTS)

##@ Tests with other programs and versions

.PHONY: test-interop
test-interop: $(TEST_GROUP) ## Compare exports and SQL with OrientDB, and run the Go and Java examples; needs Java, Maven and Go; LARGE=1 for large files, SEEDS=500 QUERIES=10000 CHANGES=2000 SEED=1000
	$(call say,interoperability with OrientDB$(,) Go and Java)
	@LARGE=$(LARGE) $(BIN)/python -m pytest tests/compat/interop -n 2 $(if $(QUERIES)$(CHANGES),-o faulthandler_timeout=0)

.PHONY: test-spark
test-spark: install-tools ## Let Spark read Parquet exports, and run its part of the guide; downloads pyspark, and needs Java
	@test -d build/spark || $(BIN)/python -m pip install --quiet --target build/spark pyspark==4.3.0
	@SPARK=1 PYTHONPATH=$(CURDIR)/build/spark $(BIN)/python -m pytest tests/compat/interop/test_parquet.py tests/e2e/pages -k parquet

.PHONY: test-upgrade
test-upgrade: $(TEST_GROUP) ## Upgrade a running cluster, and roll it back; SEED=7
	$(call say,upgrade: two versions in the same cluster)
	@SEED=$(SEED) $(BIN)/python -m pytest tests/e2e/cluster/test_upgrades.py

.PHONY: kubernetes
kubernetes: $(TEST_GROUP) deb ## Run the chart on real kubelets, Compose on Docker, and the package under systemd; needs root, mmdebstrap and Go
	@$(BIN)/python dev/scripts/install_tools.py lab
	@$(BIN)/python -m pytest tests/compat/kubernetes --exitfirst -o faulthandler_timeout=0 $(OPTIONS)

##@ Code and dependencies

.PHONY: lint
lint: lint-proto lint-javascript lint-workflows ## Check style, types, generated files, structure, protocol, page, workflows and Rust
	$(call say,ruff)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	$(call say,mypy)
	@$(BIN)/mypy
	$(call say,generated files: quiesce/v1$(,) the SQL parser$(,) errors$(,) rights and limits in docs)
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
	@cargo clippy --quiet --release --locked --all-targets $(CARGO_MANIFEST) -- -D warnings

.PHONY: lint-proto lint-javascript lint-workflows install-linters
lint-proto: $(LINT_GROUP)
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

install-linters: $(LINT_GROUP)
	@$(BIN)/python dev/scripts/install_tools.py lint

.PHONY: format
format: $(LINT_GROUP) ## Format Python and Rust
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format .
	@cargo fmt $(CARGO_MANIFEST)

.PHONY: generate
generate: $(LINT_GROUP) ## Generate the protocol code, the blocking clients, the SQL parser and the reference pages
	@$(BIN)/python -m dev.scripts.generate_proto
	@$(BIN)/python -m dev.scripts.generate_parser
	@$(BIN)/python -m dev.scripts.generate_blocking
	@$(BIN)/python -m dev.scripts.generate_docs
	@$(BIN)/python -m tests.support.guarantees

.PHONY: record-baseline
record-baseline: $(LINT_GROUP) ## Accept an intended break of the protocol, settings, errors or exit codes
	@$(BIN)/buf build proto --exclude-source-info -o $(BASELINE)/protocol.binpb
	@$(BIN)/python -m tests.compat.upgrade.interface

.PHONY: install-hooks
install-hooks: $(LINT_GROUP) ## Run the quick linters before each commit
	@$(BIN)/pre-commit install

.PHONY: lock
lock: $(CREATED) ## Update requirements.lock and deploy/requirements.lock: the versions and hashes of all dependencies
	@$(BIN)/python -m pip install --quiet uv
	@$(BIN)/uv pip compile --quiet --upgrade --universal --generate-hashes --no-header --all-extras $(addprefix --group=,build test lint docs) pyproject.toml -o requirements.lock
	@$(BIN)/uv pip compile --quiet --universal --generate-hashes --no-header -c requirements.lock pyproject.toml -o deploy/requirements.lock

.PHONY: audit
audit: $(BUILT) ## Look for known vulnerabilities in the dependencies; needs the internet, and cargo-deny
	@$(BIN)/python -m pip install --quiet pip-audit
	@$(BIN)/pip-audit --require-hashes --requirement requirements.lock
	@cd core/native && cargo deny check

##@ Documentation and benchmarks

.PHONY: docs
docs: $(DOCS_GROUP) ## Build the documentation site in build/site; any warning is an error
	$(call say,documentation site)
	@$(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env --doctree-dir build/doctrees docs build/site

.PHONY: docs-interop
docs-interop: $(TEST_GROUP) ## Compare all exports and HTTP requests with OrientDB, and write docs/interop.md and docs/http.md
	@$(BIN)/python -m tests.compat.interop
	@WRITE_TABLE=1 $(BIN)/python -m pytest tests/compat/interop/test_http.py

.PHONY: bench
bench: install-tools ## Compare with etcd, PostgreSQL, OrientDB and restic, and write docs/benchmarks/results.md; takes about 90 minutes, and needs Go, Java and root; CASES="requests sql"
	@$(BIN)/python dev/scripts/install_tools.py bench
	@$(BIN)/python -m dev.benchmarks --publish $(CASES)

##@ Packages

.PHONY: package
package: deb sbom ## Write the wheels, the Debian package and the SBOM to dist/

.PHONY: wheel
wheel: $(BUILT) ## Write the wheels of client, core and server to dist/, and the lock of their dependencies
	@mkdir -p dist && rm -f dist/*.whl && cp deploy/requirements.lock dist/
	@$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist ./client .
	@cd core && ../$(BIN)/maturin build --quiet --release --locked --compatibility manylinux_2_34 --out ../dist

# 3.13 is for Debian 13, 3.11 for Debian 12, 3.12 for Ubuntu 24.04.
PYTHON = 3.13
.PHONY: deb
deb: wheel ## Write a Debian package to dist/; needs Go. PYTHON=3.11 is for Debian 12
	@dev/scripts/build_deb.sh $(PYTHON)

.PHONY: sbom
sbom: $(BUILT) ## Write dist/quiesce.cdx.json, a list of the dependencies in the format CycloneDX
	@$(BIN)/python -m pip install --quiet cyclonedx-bom
	@mkdir -p dist && $(BIN)/cyclonedx-py requirements deploy/requirements.lock --pyproject pyproject.toml -o dist/quiesce.cdx.json

ENGINE ?= docker
.PHONY: image
image: ## Build the container image quiesce; ENGINE=podman or buildah, BASE="another image of Debian 13"
	@$(ENGINE) build --file deploy/Containerfile $(if $(BASE),--build-arg BASE=$(BASE)) --tag quiesce .

.PHONY: chart
chart: ## Write the Helm chart to dist/; needs Helm, for example from `make install-tools`
	@PATH="$(BIN):$$PATH" helm package --destination dist deploy/helm/quiesce

$(CREATED):
	@python=$$(dev/scripts/check_machine.sh) && echo "Building in .venv. The first build takes some minutes." && "$$python" -m venv .venv
	@touch $@

$(BUILT): $(CREATED) pyproject.toml client/pyproject.toml core/pyproject.toml requirements.lock $(RUST)
	@dev/scripts/check_machine.sh >/dev/null
	@$(BIN)/python dev/scripts/build.py
	@touch $@

.venv/.group-%: pyproject.toml requirements.lock | $(BUILT)
	@$(BIN)/python dev/scripts/build.py $*
	@touch $@

# A comma inside an argument of `call`.
, := ,
