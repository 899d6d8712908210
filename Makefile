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
RUST := native/Cargo.toml $(wildcard native/Cargo.lock) $(shell find native/src -name '*.rs')
CARGO_MANIFEST := --manifest-path native/Cargo.toml
REPORTS := build/test-reports
say = @printf '\n==> %s\n' '$(1)'

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: demo
demo: $(BUILT) ## Back up a cluster under load, undo a wrong UPDATE, lose the cluster, restore it, compare
	@$(BIN)/python -m demo

# Tests wait half of their time, scenarios even longer. So more of them run than there are processors.
.PHONY: test
test: tools ## Run the unit tests, then the scenario tests with real processes
	$(call say,unit tests)
	@$(BIN)/python -m pytest tests/unit -m "not long" -n 4 --dist loadgroup --junitxml=$(REPORTS)/unit.xml
	$(call say,scenario tests: real processes$(,) real disks$(,) some minutes)
	@$(BIN)/python -m pytest tests/e2e -m "not guide and not long" -n 4 --dist loadgroup --no-loadscope-reorder --durations=10 --junitxml=$(REPORTS)/scenarios.xml
	@$(BIN)/python -m tests.support.skipped $(REPORTS)/unit.xml $(REPORTS)/scenarios.xml

# Pure code: these tests start no cluster, and need no other program.
QUICK_TESTS := quiesce nodes/state quiesce_core/base quiesce_core/schema quiesce_core/snapshot \
	coordinator/backup coordinator/retention
.PHONY: unit
unit: $(BUILT) ## Run a quick selection of the unit tests, in about a minute
	@$(BIN)/python -m pytest $(addprefix tests/unit/,$(QUICK_TESTS)) -m "not long" -n 2 --dist loadgroup

COVERAGE_TESTS ?= tests/unit tests/e2e
.PHONY: coverage
coverage: tools ## Measure which lines and branches the tests run, also in daemons; writes build/coverage/html
	@$(BIN)/coverage erase
	@$(BIN)/coverage run -m pytest $(COVERAGE_TESTS) -m "not guide and not long" -n 2 --dist loadgroup
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage html --quiet
	@$(BIN)/coverage report

.PHONY: tools
tools: $(BUILT) ## Install the programs that tests need, such as MinIO and Helm, in build/tools
	@$(BIN)/python scripts/install_tools.py test

.PHONY: guides
guides: tools ## Do what each guide says, and install the wheels, as a new user would
	@$(BIN)/python -m pytest tests/e2e -m guide -n 3 --dist loadgroup

.PHONY: long
long: tools ## Run the tests that take too long for `make test`
	@$(BIN)/python -m pytest tests/unit tests/e2e -m long -n 2 --dist loadgroup

.PHONY: kubernetes
kubernetes: tools ## Install and upgrade the Helm chart on a real kube-apiserver and kube-scheduler, without a kubelet
	@$(BIN)/python scripts/install_tools.py kubernetes
	@$(BIN)/python -m pytest tests/compat/kubernetes

.PHONY: exhaustive
exhaustive: tools ## Run the unit tests with all their cases, where `make test` runs a sample
	@EXHAUSTIVE=1 $(BIN)/python -m pytest tests/unit -n 2 --dist loadgroup

SEEDS ?= 200
.PHONY: simulate
simulate: $(BUILT) ## Run SEEDS fresh seeds (200) of whole clusters under simulated faults; a failing one says how to see it again
	@$(BIN)/python -m tests.robustness.simulation --seeds $(SEEDS)

HISTORIES ?= 2000
.PHONY: histories
histories: $(BUILT) ## Compare each time and position of HISTORIES generated histories of backups (2000) with a model; SEED=7
	@$(BIN)/python -m tests.robustness.histories --count $(HISTORIES) $(if $(SEED),--seed $(SEED))

.PHONY: undos
undos: $(BUILT) ## Compare generated undos and recoveries with a model: UNDOS=500 histories in one process, REAL=20 with daemons; SEED=7
	@$(BIN)/python -m tests.robustness.undos $(if $(UNDOS),--count $(UNDOS)) $(if $(REAL),--real $(REAL)) $(if $(SEED),--seed $(SEED))

.PHONY: costs
costs: $(BUILT) ## Search for the requests that take the most processor time; MINUTES=10, SEED=7
	@$(BIN)/python -m tests.robustness.costs --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

.PHONY: mutants
mutants: tools ## Plant each deliberate bug of tests/robustness/mutants in a copy of the code; the tests must see it. SAMPLE=8, MUTANTS="part of a name"
	@$(BIN)/python -m tests.robustness.mutants $(if $(SAMPLE),--sample $(SAMPLE)) $(MUTANTS)

# How long the nemesis and the search for costs run, at least.
MINUTES ?= 2
.PHONY: nemesis
nemesis: tools ## Kill, stop, partition and slow down five nodes, and judge what clients saw; MINUTES=30, SEED=7, RECOVERY_POINTS=0
	$(call say,nemesis: $(MINUTES) minutes of faults)
	@$(BIN)/python -m tests.robustness.nemesis --minutes $(MINUTES) $(if $(RECOVERY_POINTS),--points $(RECOVERY_POINTS)) $(if $(SEED),--seed $(SEED))

.PHONY: deaths
deaths: $(BUILT) ## Send SIGKILL, SIGTERM or SIGSTOP to a daemon at every named point of a backup or recovery; SAMPLE=4, POINTS="part of a name"
	@$(BIN)/python -m tests.robustness.deaths $(if $(SAMPLE),--sample $(SAMPLE)) $(POINTS)

TARGETS ?= documents messages patterns
FUZZ_SECONDS ?= 300
FUZZ_COUNTERS := level=3 inline-8bit-counters pc-table trace-compares
.PHONY: fuzz
fuzz: $(BUILT) ## Fuzz the native parsers with libFuzzer; TARGETS=patterns, FUZZ_SECONDS=300 of processor time for each
	@test -d build/fuzz/python || $(BIN)/python -m pip install --quiet --no-deps --target build/fuzz/python atheris==3.0.0
	@PYO3_PYTHON=$(CURDIR)/$(BIN)/python PYO3_BUILD_EXTENSION_MODULE=1 cargo rustc --quiet --release --locked \
		--features extension-module $(CARGO_MANIFEST) --target-dir build/fuzz -- \
		-Coverflow-checks -Cpasses=sancov-module $(FUZZ_COUNTERS:%=-Cllvm-args=-sanitizer-coverage-%)
	@for target in $(TARGETS); do $(BIN)/python -m tests.robustness.fuzz $$target --seconds $(FUZZ_SECONDS) || exit; done

.PHONY: upgrade
upgrade: $(BUILT) ## Build the last version, and exchange the nodes of a running cluster in both directions; SEED=7
	$(call say,upgrade: the last version and this one in the same cluster)
	@$(BIN)/python -m tests.compat.upgrade $(if $(SEED),--seed $(SEED))

.PHONY: interop
interop: $(BUILT) ## Carry exports through Quiesce and the real OrientDB (Java, Maven), and compare; run the first programs in Go and Java; LARGE=1 for files over 1 MiB; SEEDS=500 databases with random writes, QUERIES=10000 and CHANGES=2000 generated statements, from SEED=1000
	$(call say,interoperability with OrientDB$(,) Go and Java)
	@LARGE=$(LARGE) $(BIN)/python -m pytest tests/compat/interop -n 2 --dist loadgroup $(if $(QUERIES)$(CHANGES),-o faulthandler_timeout=0)

.PHONY: spark
spark: tools ## Let Spark read Parquet exports, and run its part of the guide; downloads pyspark, and needs Java
	@test -d build/spark || $(BIN)/python -m pip install --quiet --target build/spark pyspark==4.3.0
	@SPARK=1 PYTHONPATH=$(CURDIR)/build/spark $(BIN)/python -m pytest tests/compat/interop/test_parquet.py tests/e2e/deployment/test_docs.py -k parquet

.PHONY: interop-table
interop-table: $(BUILT) ## The same for every file, and write docs/interop.md and docs/http.md
	@$(BIN)/python -m tests.compat.interop
	@WRITE_TABLE=1 $(BIN)/python -m pytest tests/compat/interop/test_http.py

.PHONY: lint
lint: lint-proto lint-page lint-workflows ## Check style, types, generated files, structure, protocol, page, workflows and Rust
	$(call say,ruff)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	$(call say,mypy)
	@$(BIN)/mypy
	$(call say,generated files: quiesce/v1$(,) errors$(,) rights and limits in docs)
	@$(BIN)/python scripts/generate_proto.py --check
	@$(BIN)/python scripts/generate_docs.py --check
	$(call say,structure: layers$(,) cycles and names)
	@$(BIN)/lint-imports --no-logo
	@$(BIN)/python scripts/check_structure.py
	$(call say,Rust: format and clippy)
	@cargo fmt $(CARGO_MANIFEST) --check
	@cargo clippy --quiet --release --locked --all-targets $(CARGO_MANIFEST) -- -D warnings

.PHONY: lint-proto lint-page lint-workflows lint-tools
lint-proto: $(BUILT)
	$(call say,proto: style$(,) and compatibility with the last recorded version)
	@$(BIN)/buf lint proto
	@$(BIN)/buf breaking proto --against tests/compat/upgrade/protocol.binpb

lint-page: lint-tools
	$(call say,JavaScript of the status page)
	@PATH="$(BIN):$$PATH" biome lint --error-on-warnings quiesce_tools/web/page

lint-workflows: lint-tools
	$(call say,workflows and hooks)
	@PATH="$(BIN):$$PATH" actionlint
	@$(BIN)/pre-commit validate-config .pre-commit-config.yaml

lint-tools: $(BUILT)
	@$(BIN)/python scripts/install_tools.py lint

.PHONY: hooks
hooks: $(BUILT) ## Run the quick linters before each commit
	@$(BIN)/pre-commit install

.PHONY: docs
docs: $(BUILT) ## Build the documentation site in build/site; any warning is an error
	$(call say,documentation site)
	@$(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env --doctree-dir build/doctrees docs build/site

.PHONY: proto
proto: $(BUILT) ## Generate quiesce/v1, docs/errors.md, docs/rights.md and the values in docs/limits.md
	@$(BIN)/python scripts/generate_proto.py
	@$(BIN)/python scripts/generate_docs.py

.PHONY: lock
lock: $(CREATED) ## Update requirements.lock and deploy/requirements.lock: the versions and hashes of all dependencies
	@$(BIN)/python -m pip install --quiet uv
	@$(BIN)/uv pip compile --quiet --upgrade --universal --generate-hashes --no-header --extra dev pyproject.toml -o requirements.lock
	@$(BIN)/uv pip compile --quiet --universal --generate-hashes --no-header -c requirements.lock pyproject.toml -o deploy/requirements.lock

.PHONY: audit
audit: $(BUILT) ## Look for known vulnerabilities in the dependencies; needs the internet, and cargo-deny
	@$(BIN)/python -m pip install --quiet pip-audit
	@$(BIN)/pip-audit --require-hashes --requirement requirements.lock
	@cd native && cargo deny check

.PHONY: wheel
wheel: $(BUILT) ## Write the wheels of client and server to dist/, and the lock of their dependencies
	@mkdir -p dist && rm -f dist/*.whl && cp deploy/requirements.lock dist/
	@$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist ./quiesce
	@$(BIN)/maturin build --quiet --release --locked --compatibility manylinux_2_34 --out dist

.PHONY: sbom
sbom: $(BUILT) ## Write dist/quiesce.cdx.json, a list of the dependencies in the format CycloneDX
	@$(BIN)/python -m pip install --quiet cyclonedx-bom
	@mkdir -p dist && $(BIN)/cyclonedx-py requirements deploy/requirements.lock --pyproject pyproject.toml -o dist/quiesce.cdx.json

# 3.13 is for Debian 13, 3.11 for Debian 12, 3.12 for Ubuntu 24.04.
PYTHON = 3.13
.PHONY: deb
deb: wheel ## Write a Debian package to dist/; needs Go. PYTHON=3.11 is for Debian 12
	@scripts/build_deb.sh $(PYTHON)

ENGINE ?= docker
.PHONY: image
image: ## Build the container image quiesce; ENGINE=podman or buildah, BASE="another image of Debian 13"
	@$(ENGINE) build --file deploy/Containerfile $(if $(BASE),--build-arg BASE=$(BASE)) --tag quiesce .

.PHONY: package
package: deb sbom ## Write everything for a release to dist/: the wheels, the Debian package and the SBOM

.PHONY: bench
bench: tools ## Measure beside etcd and PostgreSQL for two to three hours, and write docs/benchmarks.md; needs Go. CASES="requests" for a part
	@$(BIN)/python -m benchmarks --publish $(CASES)

.PHONY: format
format: $(BUILT) ## Format Python and Rust
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format .
	@cargo fmt $(CARGO_MANIFEST)

.PHONY: build
build: $(BUILT) ## Make .venv, install what is needed and build the Rust part

.PHONY: clean
clean: ## Remove .venv and everything that was built or written by a run
	rm -rf .venv native/target demo-output build dist .mypy_cache .ruff_cache .import_linter_cache .pytest_cache .hypothesis
	find . -name __pycache__ -prune -exec rm -rf {} +
	rm -f quiesce_core/_native*.so

$(CREATED):
	@python=$$(scripts/check_machine.sh) && echo "Building in .venv. The first build takes some minutes." && "$$python" -m venv .venv
	@touch $@

$(BUILT): $(CREATED) pyproject.toml quiesce/pyproject.toml requirements.lock $(RUST)
	@scripts/check_machine.sh >/dev/null
	@$(BIN)/python scripts/build.py
	@touch $@

# A comma inside an argument of `call`.
, := ,
