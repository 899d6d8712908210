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
	@echo 'make test-all  All unit, integration and e2e tests, and 40 deaths; continues after an interruption'
	@echo
	@echo 'make demo      Back up under load through gRPC and on a schedule, undo a mistake, lose the cluster, restore it'
	@echo 'make build     Build the command .venv/bin/quiesce'
	@echo 'make lint      Check style, types, structure and generated files; `make format` and `make generate` repair some'
	@echo 'make docs      Build the documentation site in build/site'
	@echo 'make help-all  List all targets: single suites, benchmarks, packages'

help-all:
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "make %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: demo
demo: $(BUILT) ## Back up under load through gRPC and on a schedule, undo a wrong UPDATE, lose the cluster, restore it
	@$(BIN)/python -m dev.demo

# The scenarios come first, so that the other tests run while they wait.
.PHONY: test
test: tools ## Run the unit and integration tests, and one scenario for each promise; OPTIONS=--random-order
	$(call say,one scenario for each promise$(,) integration tests and unit tests)
	@$(PYTEST) tests/e2e/promises tests/integration tests/unit -m "not long" --junitxml=$(REPORTS)/test.xml $(OPTIONS)
	@$(BIN)/python -m tests.support.skipped $(REPORTS)/test.xml

.PHONY: e2e
e2e: tools $(LINT_GROUP) $(DOCS_GROUP) ## Run the other scenarios of CI: faults for each promise, the guides, the wheels
	$(call say,scenarios with faults$(,) and guides)
	@$(PYTEST) tests/e2e --ignore tests/e2e/promises -m "not long" --junitxml=$(REPORTS)/e2e.xml $(OPTIONS)

.PHONY: test-all
test-all: tools $(LINT_GROUP) $(DOCS_GROUP) ## Run all unit, integration and e2e tests, and 40 deaths; SHARDS="backup archive" for some
	@$(BIN)/python -m tests.support.shards $(SHARDS)

COVERAGE_TESTS ?= tests/e2e tests/compat/interop tests/integration tests/unit
.PHONY: coverage
coverage: tools $(LINT_GROUP) $(DOCS_GROUP) ## Measure which lines and branches the tests of CI run, also in daemons; writes build/coverage/html
	@$(BIN)/coverage erase
	@$(BIN)/coverage run -m pytest $(COVERAGE_TESTS) -m "not long" -n 2
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage html --quiet
	@$(BIN)/coverage report

.PHONY: tools
tools: $(TEST_GROUP) ## Install the programs that tests need, such as MinIO and Helm, in build/tools
	@$(BIN)/python dev/scripts/install_tools.py test

.PHONY: kubernetes
kubernetes: $(TEST_GROUP) deb ## Run the chart on real kubelets, Compose on Docker, and the package under systemd; needs root, mmdebstrap and Go
	@$(BIN)/python dev/scripts/install_tools.py lab
	@$(BIN)/python -m pytest tests/compat/kubernetes --exitfirst -o faulthandler_timeout=0 $(OPTIONS)

.PHONY: exhaustive
exhaustive: tools ## Run the unit tests with all their cases, where `make test` runs a sample
	@EXHAUSTIVE=1 $(BIN)/python -m pytest tests/unit tests/integration -n 2

SEEDS ?= 200
.PHONY: simulate
simulate: $(TEST_GROUP) ## Run SEEDS seeds (200), fresh or from SEED, of whole clusters under simulated faults; a failing one says how to see it again
	@$(BIN)/python -m tests.robustness.simulation --seeds $(SEEDS) $(if $(SEED),--first $(SEED))

HISTORIES ?= 2000
.PHONY: histories
histories: $(TEST_GROUP) ## Compare each time and position of HISTORIES generated histories of backups (2000) with a model; SEED=7
	@$(BIN)/python -m tests.robustness.backup_histories --count $(HISTORIES) $(if $(SEED),--seed $(SEED))

.PHONY: undos
undos: $(TEST_GROUP) ## Compare generated undos and recoveries with a model: UNDOS=500 histories in one process, REAL=20 with daemons; SEED=7
	@$(BIN)/python -m tests.robustness.undos $(if $(UNDOS),--count $(UNDOS)) $(if $(REAL),--real $(REAL)) $(if $(SEED),--seed $(SEED))

.PHONY: networks
networks: tools ## Back up, copy, archive, prune and restore over SEEDS generated links (200) that are slow or interrupted; SEED=7
	@$(BIN)/python -m tests.robustness.slow_networks --count $(SEEDS) $(if $(SEED),--seed $(SEED))

DAMAGES ?= 500
.PHONY: damage
damage: $(TEST_GROUP) ## Damage the files of one node of three under load, in DAMAGES generated cases (500); SEED=7
	$(call say,damaged files: $(DAMAGES) cases)
	@$(BIN)/python -m tests.robustness.disk_damage --count $(DAMAGES) $(if $(SEED),--seed $(SEED))

.PHONY: costs
costs: $(TEST_GROUP) ## Search for the requests that take the most processor time; MINUTES=10, SEED=7
	@$(BIN)/python -m tests.robustness.costly_requests --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

.PHONY: mutants
mutants: tools ## Plant each deliberate bug of tests/robustness/mutants in a copy of the code; the tests must see it. SAMPLE=8, MUTANTS="part of a name"
	@$(BIN)/python -m tests.robustness.mutants $(if $(SAMPLE),--sample $(SAMPLE)) $(MUTANTS)

# How long the nemesis and the search for costs run, at least.
MINUTES ?= 2
.PHONY: nemesis
nemesis: tools ## Kill, stop, partition and slow down five nodes, and judge what clients saw; MINUTES=30, SEED=7, RECOVERY_POINTS=0, STANDBY=1
	$(call say,nemesis: $(MINUTES) minutes of faults)
	@$(BIN)/python -m tests.robustness.chaos --minutes $(MINUTES) $(if $(STANDBY),--standby --nodes 3) $(if $(RECOVERY_POINTS),--points $(RECOVERY_POINTS)) $(if $(SEED),--seed $(SEED))

.PHONY: deaths
deaths: $(TEST_GROUP) ## Send SIGKILL, SIGTERM or SIGSTOP to a daemon at every named point of a backup or recovery; SAMPLE=4, POINTS="part of a name"
	@$(BIN)/python -m tests.robustness.crashes $(if $(SAMPLE),--sample $(SAMPLE)) $(POINTS)

.PHONY: power-cuts
power-cuts: $(TEST_GROUP) ## Cut the power of commands and clusters at their fsyncs, on ext4 and XFS; needs root. SAMPLE=1 for the cuts of CI, OPTIONS="-k init"
	$(call say,power cuts on loop-mounted file systems)
	@EXHAUSTIVE=$(if $(SAMPLE),,1) $(BIN)/python -m pytest tests/robustness/power_cuts $(OPTIONS)

TARGETS ?= documents messages patterns
FUZZ_SECONDS ?= 300
FUZZ_COUNTERS := level=3 inline-8bit-counters pc-table trace-compares
.PHONY: fuzz
fuzz: $(TEST_GROUP) ## Fuzz the native parsers with libFuzzer; TARGETS=patterns, FUZZ_SECONDS=300 of processor time for each
	@test -d build/fuzz/python || $(BIN)/python -m pip install --quiet --no-deps --target build/fuzz/python atheris==3.0.0
	@PYO3_PYTHON=$(CURDIR)/$(BIN)/python PYO3_BUILD_EXTENSION_MODULE=1 cargo rustc --quiet --release --locked \
		--features extension-module $(CARGO_MANIFEST) --target-dir build/fuzz -- \
		-Coverflow-checks -Cpasses=sancov-module $(FUZZ_COUNTERS:%=-Cllvm-args=-sanitizer-coverage-%)
	@for target in $(TARGETS); do $(BIN)/python -m tests.robustness.fuzz $$target --seconds $(FUZZ_SECONDS) || exit; done

.PHONY: upgrade
upgrade: $(TEST_GROUP) ## Upgrade a running cluster and roll it back: to a next level, and from the last published version if there is one; SEED=7
	$(call say,upgrade: two versions in the same cluster)
	@SEED=$(SEED) $(BIN)/python -m pytest tests/e2e/cluster/test_upgrades.py

.PHONY: interop
interop: $(TEST_GROUP) ## Carry exports through Quiesce and the real OrientDB (Java, Maven), and compare; run the first programs in Go and Java; LARGE=1 for files over 1 MiB; SEEDS=500 databases with random writes, QUERIES=10000 and CHANGES=2000 generated statements, from SEED=1000
	$(call say,interoperability with OrientDB$(,) Go and Java)
	@LARGE=$(LARGE) $(BIN)/python -m pytest tests/compat/interop -n 2 $(if $(QUERIES)$(CHANGES),-o faulthandler_timeout=0)

.PHONY: spark
spark: tools ## Let Spark read Parquet exports, and run its part of the guide; downloads pyspark, and needs Java
	@test -d build/spark || $(BIN)/python -m pip install --quiet --target build/spark pyspark==4.3.0
	@SPARK=1 PYTHONPATH=$(CURDIR)/build/spark $(BIN)/python -m pytest tests/compat/interop/test_parquet.py tests/e2e/pages -k parquet

.PHONY: interop-table
interop-table: $(TEST_GROUP) ## The same for every file, and write docs/interop.md and docs/http.md
	@$(BIN)/python -m tests.compat.interop
	@WRITE_TABLE=1 $(BIN)/python -m pytest tests/compat/interop/test_http.py

.PHONY: lint
lint: lint-proto lint-page lint-workflows ## Check style, types, generated files, structure, protocol, page, workflows and Rust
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

.PHONY: lint-proto lint-page lint-workflows lint-tools
lint-proto: $(LINT_GROUP)
	$(call say,proto: style$(,) and compatibility with the baseline)
	@$(BIN)/buf lint proto
	@$(BIN)/buf breaking proto --against $(BASELINE)/protocol.binpb || \
		{ echo 'If this break is intended, say in CHANGELOG.md how to move, and run `make baseline`.'; exit 1; }

lint-page: lint-tools
	$(call say,JavaScript of the status page)
	@PATH="$(BIN):$$PATH" biome lint --error-on-warnings cli/quiesce_cli/web/page

lint-workflows: lint-tools
	$(call say,workflows and hooks)
	@PATH="$(BIN):$$PATH" actionlint
	@$(BIN)/pre-commit validate-config .pre-commit-config.yaml

lint-tools: $(LINT_GROUP)
	@$(BIN)/python dev/scripts/install_tools.py lint

.PHONY: hooks
hooks: $(LINT_GROUP) ## Run the quick linters before each commit
	@$(BIN)/pre-commit install

.PHONY: docs
docs: $(DOCS_GROUP) ## Build the documentation site in build/site; any warning is an error
	$(call say,documentation site)
	@$(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env --doctree-dir build/doctrees docs build/site

.PHONY: generate
generate: $(LINT_GROUP) ## Generate quiesce/v1, the blocking clients, the tables of the SQL parser, and the lists of errors, rights, limits and tests in docs/
	@$(BIN)/python -m dev.scripts.generate_proto
	@$(BIN)/python -m dev.scripts.generate_parser
	@$(BIN)/python -m dev.scripts.generate_blocking
	@$(BIN)/python -m dev.scripts.generate_docs
	@$(BIN)/python -m tests.support.guarantees

.PHONY: baseline
baseline: $(LINT_GROUP) ## After an intended break, record the protocol, settings, errors and exit codes that the compatibility checks compare with
	@$(BIN)/buf build proto --exclude-source-info -o $(BASELINE)/protocol.binpb
	@$(BIN)/python -m tests.compat.upgrade.interface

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

.PHONY: wheel
wheel: $(BUILT) ## Write the wheels of client, core and server to dist/, and the lock of their dependencies
	@mkdir -p dist && rm -f dist/*.whl && cp deploy/requirements.lock dist/
	@$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist ./client .
	@cd core && ../$(BIN)/maturin build --quiet --release --locked --compatibility manylinux_2_34 --out ../dist

.PHONY: sbom
sbom: $(BUILT) ## Write dist/quiesce.cdx.json, a list of the dependencies in the format CycloneDX
	@$(BIN)/python -m pip install --quiet cyclonedx-bom
	@mkdir -p dist && $(BIN)/cyclonedx-py requirements deploy/requirements.lock --pyproject pyproject.toml -o dist/quiesce.cdx.json

# 3.13 is for Debian 13, 3.11 for Debian 12, 3.12 for Ubuntu 24.04.
PYTHON = 3.13
.PHONY: deb
deb: wheel ## Write a Debian package to dist/; needs Go. PYTHON=3.11 is for Debian 12
	@dev/scripts/build_deb.sh $(PYTHON)

ENGINE ?= docker
.PHONY: image
image: ## Build the container image quiesce; ENGINE=podman or buildah, BASE="another image of Debian 13"
	@$(ENGINE) build --file deploy/Containerfile $(if $(BASE),--build-arg BASE=$(BASE)) --tag quiesce .

.PHONY: chart
chart: ## Write the Helm chart to dist/; needs Helm, for example from `make tools`
	@PATH="$(BIN):$$PATH" helm package --destination dist deploy/helm/quiesce

.PHONY: package
package: deb sbom ## Write the wheels, the Debian package and the SBOM to dist/

.PHONY: bench
bench: tools ## Measure beside etcd, PostgreSQL, OrientDB and restic for about 90 minutes, and write docs/benchmarks/results.md; needs Go, Java and root. CASES="requests" for a part
	@$(BIN)/python dev/scripts/install_tools.py bench
	@$(BIN)/python -m dev.benchmarks --publish $(CASES)

.PHONY: format
format: $(LINT_GROUP) ## Format Python and Rust
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format .
	@cargo fmt $(CARGO_MANIFEST)

.PHONY: build
build: $(BUILT) ## Make .venv, install what is needed and build the Rust part

.PHONY: clean
clean: ## Remove .venv and everything that was built or written by a run
	rm -rf .venv core/native/target demo-output build dist .mypy_cache .ruff_cache .import_linter_cache .pytest_cache .hypothesis
	find . -name __pycache__ -prune -exec rm -rf {} +
	rm -f core/quiesce_core/_native*.so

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
