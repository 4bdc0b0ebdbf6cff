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

# Options of benches/suite/run.py, for example BENCH_OPTIONS="--minutes 60".
BENCH_OPTIONS ?=
BENCH_DIR := $(CURDIR)/target/bench
# Results file of a benchmark.
BENCH_OUTPUT ?= $(BENCH_DIR)/$@.jsonl
# Options and results file of `make bench-cloud`, also as a part of `make bench`. Each BENCH_OUTPUT has its own file.
CLOUD_OPTIONS ?=
CLOUD_OUTPUT ?= $(if $(filter file,$(origin BENCH_OUTPUT)),$(BENCH_DIR)/cloud.jsonl,$(basename $(BENCH_OUTPUT))-cloud.jsonl)

# Image that `make up` builds and compose.yaml runs.
export NEZHA_IMAGE ?= nezha:dev

# Sections or jobs to run instead of a target's usual tests, separated by commas. tests/run.py --help lists them.
ONLY ?=
# With STRICT=1, a test that this machine cannot run is a failure.
STRICT ?=
# Number of sections with third-party systems that `make ci` runs. NEZHA_PICK_SEED draws them.
PICK ?= 2
TEST := tests/run.py $(if $(ONLY),--only "$(ONLY)") $(if $(STRICT),--strict)

# The programs that deploy/setup/deps.sh has installed for a user without root.
export PATH := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/nezha/debian/bin:$(PATH)

.PHONY: help run up down restore test ci test-all coverage verify fix build package package-test tools jepsen jepsen-bugs sim sim-bugs fuzz bench bench-cloud bench-peers bench-short paper paper-short scale report \
    build-bench build-baseline deps-baseline deps-build deps-package deps-test deps-ci deps-bench deps-paper deps-peers

define HELP
make run          build and run a three-node cluster on 127.0.0.1 (DATA_DIR, CLIENT_PORT, PEER_PORT)
make test         run the quick tests; needs neither root nor Docker
make fix          format the code, apply the linters' fixes, and regenerate the references and the Python client's schema
make ci           run the linters and the slower tests, as CI does after make test
make up           build the image and run three nodes in containers (docs/using/quickstart.md)

Containers and packages:
  make down         remove the containers and keep their data, unless VOLUMES=delete
  make restore      like make up, with the data of the backup NEZHA_BACKUP (KVD_RESTORE_AT, KVD_RESTORE_REVISION)
  make package      build a Debian package, an archive and the image into target/package

More tests (docs/internals/testing.md):
  make ci ONLY=...  run whole sections, such as unit,process; tests/run.py --help lists them
  make verify       check formatting, lints (clippy, ruff, shellcheck), rustdoc, licences and crate dependencies
  make test-all     run every test before a release, with the programs as they ship (takes hours, resumable)
  make coverage     list the lines of src/raft/, src/store/, vlog/ and gc/ that no test runs (needs conda, 45 minutes)

Searching for bugs:
  make jepsen       inject faults into clusters for HOURS=n (1) and check the responses to clients (needs root)
  make jepsen-bugs  check that the fault tests find each planted bug (needs root)
  make sim          simulate clusters with SEEDS=n (10000) random seeds; each run is reproducible
  make sim-bugs     count the seeds that the simulation needs to find each planted bug
  make fuzz         fuzz each parser of untrusted bytes for MINUTES=n (10); TARGET=log selects one

Benchmarks (benches/README.md):
  make bench        compare with etcd through etcd's client and through Nezha's, and create reports (55 minutes, resumable)
  make bench-short  a part of make bench that shows the effect of a change in ten minutes
  make bench-cloud  the part of make bench with emulated cloud disks and links (needs root, ten minutes)
  make bench-peers  compare with PostgreSQL, MongoDB, NATS and Ceph on large values (needs conda, 15 minutes, resumable)
  make paper        run the paper's comparison with its baselines, and create a report (two to four hours, resumable)
  make paper-short  run YCSB on Nezha and on the paper's baseline (under ten minutes)
  make scale        measure one and three members with much more data than memory (needs root, resumable)
  make report       create the reports again from existing results
endef

help: export HELP_TEXT := $(HELP)
help:
	@echo "$$HELP_TEXT"

run: build
	deploy/run-local.sh "$(DATA_DIR)" "$(CLIENT_PORT)" "$(PEER_PORT)"

up:
	deploy/up.sh

down:
	deploy/compose.sh --profile spare --profile ycsb --profile tools --profile monitoring --profile backup down \
	    --remove-orphans $(if $(filter delete,$(VOLUMES)),--volumes)

restore:
	deploy/up.sh --restore

ifeq ($(ONLY),)
test: deps-test
	$(TEST) --part quick

# The third-party systems run afterwards, because they need most of the machine.
ci: deps-ci
	$(TEST) --part slow
	$(TEST) --only systems --pick "$(PICK)"
else
# Whole sections, with their quick and their slow tasks.
test ci: deps-ci
	$(TEST)
endif

test-all: export NEZHA_PROFILE ?= dist
test-all: deps-ci
	deploy/setup/build.sh $(PROFILE)
	$(TEST) --all

COVERED := unit,process,simulation,replay,faults,etcd,migration
coverage: deps-ci
	rm -rf target/coverage
	tests/coverage.sh --only "$(or $(ONLY),$(COVERED))"

verify: deps-test
	tests/run.py --only verify
	cargo test --locked --package nezha-architecture

fix: deps-test
	cargo fmt --all
	cargo clippy $(CARGO_SELECT) --all-targets --fix --allow-dirty --allow-staged
	cargo build $(CARGO_SELECT) --features nezha/testing --bin kvd --bin kvctl
	deploy/package/options.sh write target/debug
	deploy/setup/deps.sh grpc_python
	target/grpc-python/bin/python proto/reference.py >docs/using/grpc-reference.md
	target/grpc-python/bin/python proto/python/compile_schema.py >proto/python/nezha/schema.binpb
	if deploy/setup/deps.sh ruff; then target/ruff/bin/ruff check --fix; fi

# The optimized kvd and kvctl, in target/release.
build: deps-build
	deploy/setup/build.sh release kvd kvctl

package: deps-package
	export NEZHA_VERSION=$$(deploy/package/version.sh); deploy/setup/build.sh dist kvctl; deploy/package/optimize.py
	ln -f target/dist/kvctl target/pgo/
	deploy/package/build.sh target/pgo target/package

# Installs and tests the files of a release. `make ci ONLY=package` does the same with target/release.
package-test: package
	deploy/setup/deps.sh python
	NEZHA_PACKAGE_DIR=target/package tests/pytest -x tests/e2e/deploy/test_package.py

# The fault harness, kvctl, and a kvd with planted bugs, in target/debug.
tools: deps-test
	cargo build $(CARGO_SELECT) --features nezha/testing --bin kvd --bin kvctl --bin nezha-jepsen

# Repeats runs of five minutes until HOURS have passed or a run fails. Each run has a folder with a report in
# target/jepsen.
HOURS ?= 1
jepsen: deps-ci build tools
	jepsen/repeat.sh "$(HOURS)"

jepsen-bugs: deps-ci tools
	target/debug/nezha-jepsen bugs --dir target/jepsen-bugs

SEEDS ?= 10000
sim: deps-build
	deploy/setup/build.sh release nezha-sim
	target/release/nezha-sim --seeds "$(SEEDS)"

sim-bugs: deps-build
	cargo build --profile planted $(CARGO_SELECT) --features nezha-sim/testing --bin nezha-sim
	jepsen/sim/bugs.sh

MINUTES ?= 10
# Fuzz targets, separated by spaces; empty: all.
TARGET ?=
fuzz: deps-build
	tests/fuzz/run.sh "$$((60 * $(MINUTES)))" $(TARGET)

# Continues an interrupted run. To start again, remove BENCH_OUTPUT, and for `make bench` also CLOUD_OUTPUT.
bench bench-peers bench-short paper paper-short scale:
	benches/suite/run.py $@ --bin-dir target/$(PROFILE) --output "$(BENCH_OUTPUT)" $(BENCH_OPTIONS)
	deploy/setup/python.sh benches/suite/run.py report "$(BENCH_OUTPUT)"

# Without root, its table states that it was left out.
bench-cloud:
	benches/suite/run.py cloud --bin-dir target/$(PROFILE) --output "$(CLOUD_OUTPUT)" $(CLOUD_OPTIONS)
	deploy/setup/python.sh benches/suite/run.py report "$(CLOUD_OUTPUT)"

bench: bench-cloud
paper scale: deps-paper
bench-peers: deps-peers
bench bench-cloud bench-peers bench-short paper scale: build-bench
paper-short: build-baseline

build-bench: deps-bench
	deploy/setup/build.sh $(PROFILE) kvd kvctl ycsb baseline

# After `make run`, this compiles only the baselines.
build-baseline: deps-baseline
	deploy/setup/build.sh $(PROFILE) kvd kvctl baseline

report: deps-bench
	for results in "$(BENCH_DIR)"/{bench,cloud,bench-peers,bench-short,paper,paper-short,scale,keys,watch}.jsonl; do \
	    if [ -e "$$results" ]; then deploy/setup/python.sh benches/suite/run.py report "$$results"; fi; \
	done

# One call installs all groups, so that it asks for sudo once, and before the long build.
deps-test: DEPS := protoc python
deps-ci: DEPS := protoc python test
deps-baseline: DEPS := bench
deps-build deps-test deps-ci deps-baseline:
	deploy/setup/deps.sh build $(DEPS)
	deploy/setup/build.sh release

deps-package:
	deploy/setup/deps.sh build package h2load

deps-bench:
	deploy/setup/deps.sh build protoc bench

deps-paper: deps-bench
	deploy/setup/deps.sh h2load

deps-peers: deps-bench
	deploy/setup/deps.sh peers
