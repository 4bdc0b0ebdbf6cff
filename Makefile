# The most important targets: `make run` starts a local three-node cluster, and `make test` runs the quick tests.
#
# Cargo.toml describes the profiles. Every build selects the whole
# workspace, so that the features of a dependency never change and cargo compiles it only once.

ifneq ($(shell uname -s),Linux)
ifneq ($(filter-out help up down restore,$(MAKECMDGOALS)),)
$(error `make $(MAKECMDGOALS)` needs Linux, and this is $(shell uname -s); `make up` runs Nezha in containers)
endif
endif

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

CARGO_SELECT := --workspace --locked
# Profile of the programs for tests, benchmarks and images: release, or dist for the programs as they ship.
PROFILE = $(or $(NEZHA_PROFILE),release)
ifneq ($(filter-out release dist,$(NEZHA_PROFILE)),)
$(error unknown NEZHA_PROFILE '$(NEZHA_PROFILE)': choose release or dist)
endif
DATA_DIR ?= $(CURDIR)/target/local-cluster
CLIENT_PORT ?= 7379
PEER_PORT ?= 7479

# Image that `make up` builds and compose.yaml runs.
export NEZHA_IMAGE ?= nezha:dev

# Sections to run instead of a target's usual tests, separated by commas. tests/section.sh --list prints them.
ONLY ?=
# With STRICT=1, a test that this machine cannot run is a failure.
export STRICT ?=

# The programs that deploy/setup/deps.sh has installed for a user without root.
export PATH := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/nezha/debian/bin:$(PATH)

.PHONY: help run build up down restore package test ci test-all verify fix jepsen sim fuzz bench

define HELP
make run       build and run a three-node cluster on 127.0.0.1 (DATA_DIR, CLIENT_PORT, PEER_PORT)
make build     only build kvd and kvctl, into target/release
make up        build the image and run three nodes in containers (docs/using/quickstart.md)
make down      remove the containers and keep their data, unless VOLUMES=delete
make restore   like make up, with the data of the backup NEZHA_BACKUP (KVD_RESTORE_AT, KVD_RESTORE_REVISION)
make package   build a Debian package, an archive, the image and the Python wheel into target/package

Tests (docs/internals/testing.md):
make test      run the quick tests; needs neither root nor Docker
make ci        run the linters and a fixed list of slower tests; ONLY=unit,etcd runs these sections instead
make test-all  run every test with new seeds and the programs as they ship (takes hours); also takes ONLY
make verify    check formatting, lints, types, rustdoc, licences and crate dependencies
make fix       format the code, apply the linters' fixes, and regenerate the references

Searching for bugs, and measuring:
make jepsen    inject faults into clusters for HOURS=n (1) and check the responses to clients (needs root)
make sim       simulate clusters with SEEDS=n (10000) random seeds; each run is reproducible
make fuzz      fuzz each parser of untrusted bytes for MINUTES=n (10); TARGET=log selects one
make bench     compare with etcd; SUITE=paper and others select another benchmark (benches/README.md)
endef

help: export HELP_TEXT := $(HELP)
help:
	@echo "$$HELP_TEXT"

run: build
	deploy/run-local.sh "$(DATA_DIR)" "$(CLIENT_PORT)" "$(PEER_PORT)"

build:
	deploy/setup/deps.sh build
	deploy/setup/build.sh release kvd kvctl

up:
	deploy/up.sh

down:
	deploy/compose.sh --profile spare --profile ycsb --profile tools --profile monitoring --profile backup down \
	    --remove-orphans $(if $(filter delete,$(VOLUMES)),--volumes)

restore:
	deploy/up.sh --restore

package:
	deploy/setup/deps.sh build containers maturin
	export NEZHA_VERSION=$$(deploy/package/version.sh); deploy/setup/build.sh dist kvctl; deploy/package/optimize.py
	ln -f target/dist/kvctl target/pgo/
	deploy/package/wheel.sh target/package/python
	deploy/package/build.sh target/pgo target/package

# Builds the tests, the fault harness, and a kvd with planted bugs into target/debug.
define BUILD_TESTS
deploy/setup/deps.sh build test
deploy/setup/build.sh release
cargo test $(CARGO_SELECT) --no-run --quiet
endef

# Without root, the tests that need the missing packages are skipped.
INSTALL_CI = deploy/setup/deps.sh ci $(if $(STRICT),,|| test -x target/ci/bin/cargo-nextest)

# Builds everything first, so that no test competes with a compiler.
define RUN_SECTIONS
$(INSTALL_CI)
$(BUILD_TESTS)
deploy/setup/build.sh release kvd kvctl nezha-sim
deploy/setup/build.sh $(PROFILE) kvd kvctl
$(if $(filter ci,$1),tests/e2e/releases/build.sh)
NEZHA_BIN_DIR="$(CURDIR)/target/$(PROFILE)" tests/section.sh $1
endef

comma := ,
SELECTED := $(subst $(comma), ,$(ONLY))

ifeq ($(ONLY),)
test: export NEZHA_BIN_DIR := $(CURDIR)/target/debug
test:
	$(BUILD_TESTS)
	cargo test $(CARGO_SELECT) --quiet --no-fail-fast
	tests/pytest -m quick tests/e2e/docs

ci: verify
	$(call RUN_SECTIONS,ci)
else
test ci:
	$(call RUN_SECTIONS,$(SELECTED))
endif

test-all: export NEZHA_PROFILE ?= dist
test-all: export NEZHA_TEST_ALL := 1
test-all: $(if $(ONLY),,verify)
	$(call RUN_SECTIONS,$(or $(SELECTED),$$(tests/section.sh --list)))

verify:
	deploy/setup/deps.sh build test
	$(INSTALL_CI)
	deploy/setup/build.sh release
	cargo fmt --all --check
	target/ci/bin/ruff check
	target/ci/bin/mypy --config-file .config/mypy.ini
	git grep -I --line-number -E '^#!.*\b(ba)?sh\b' | sed -n 's/:1:#!.*//p' | xargs target/ci/bin/shellcheck
	target/ci/bin/actionlint .github/workflows/*
	target/ci/bin/cargo-deny --locked check bans licenses sources
	cargo clippy $(CARGO_SELECT) --all-targets -- --deny=warnings
	RUSTDOCFLAGS=-Dwarnings cargo doc $(CARGO_SELECT) --no-deps --document-private-items

fix:
	deploy/setup/deps.sh build test grpc-python
	deploy/setup/build.sh release
	cargo fmt --all
	cargo clippy $(CARGO_SELECT) --all-targets --fix --allow-dirty --allow-staged
	cargo test $(CARGO_SELECT) --no-run --quiet
	deploy/package/options.sh write target/debug
	target/grpc-python/bin/python proto/reference.py >docs/using/grpc-reference.md
	if [ -x target/ci/bin/ruff ]; then target/ci/bin/ruff check --fix; fi

# Repeats runs of five minutes until HOURS have passed or a run fails. Each run has a folder with a report in
# target/jepsen.
HOURS ?= 1
jepsen: build
	deploy/setup/apt.sh ci
	$(BUILD_TESTS)
	jepsen/repeat.sh "$(HOURS)"

SEEDS ?= 10000
sim:
	deploy/setup/deps.sh build
	deploy/setup/build.sh release nezha-sim
	target/release/nezha-sim --seeds "$(SEEDS)"

MINUTES ?= 10
# Fuzz targets, separated by spaces; empty: all.
TARGET ?=
fuzz:
	deploy/setup/deps.sh build
	deploy/setup/build.sh release
	tests/fuzz/run.sh "$$((60 * $(MINUTES)))" $(TARGET)

# python, files, or a subcommand of benches/suite/run.py, and the latter's options, for example BENCH_OPTIONS="--minutes 60".
SUITE ?= bench
BENCH_OPTIONS ?=
# The file of results. A benchmark continues an interrupted run, unless you remove this file.
BENCH_OUTPUT ?= $(CURDIR)/target/bench/$(SUITE).jsonl
ifeq ($(SUITE),python)
bench: build
	deploy/setup/deps.sh python-bench
	target/python-bench/bin/python -m pip install --quiet --force-reinstall ./proto/python
	NEZHA_PYTHON=target/python-bench/bin/python deploy/setup/python.sh benches/python/compare.py target/release
else ifeq ($(SUITE),files)
bench: build
	deploy/setup/deps.sh files-bench
	deploy/setup/python.sh benches/files/compare.py target/release
else
bench:
	deploy/setup/deps.sh build bench $(filter peers,$(SUITE))
	deploy/setup/build.sh $(PROFILE) kvd kvctl ycsb baseline
	benches/suite/run.py $(SUITE) --bin-dir target/$(PROFILE) --output "$(BENCH_OUTPUT)" $(BENCH_OPTIONS)
	deploy/setup/python.sh benches/suite/run.py report "$(BENCH_OUTPUT)"
endif
