# The commands a person runs, and the same ones CI runs. `make help` lists them.
#
# What a build leaves behind: dist/ (the two extensions), .venv/ (pinned command-line tools), target/ (cargo's).

SHELL        := /bin/sh
BUILD        := $(or $(CARGO_TARGET_DIR),target)
PYTHON       := .venv/bin/python
WORKSPACES   := Cargo.toml clients/Cargo.toml sql-tests/torture/Cargo.toml
PROTO        := shared/replication/raft/src/transport
TARGET       := $(shell rustc --print host-tuple 2>/dev/null)
ARM          := aarch64-unknown-linux-gnu
MUSL         := $(shell uname -m)-unknown-linux-musl
LIBRARIES    := -p maniac-sqlite -p maniac-duckdb -p maniac-client
LINK_DUCKDB  := ln -sfn ../.venv/tools dist/duckdb && ln -sf ../duckdb/duckdb dist/bin/duckdb
HEADERGEN    := cargo run --locked --manifest-path tools/headergen/Cargo.toml -- $(CURDIR)/clients/c
MINUTES      := 30
ORACLES      := mirror_histories lake_triples schema_merges merge_graphs
NEW_SEED      = $(shell python3 -c 'import random; print(random.randrange(1, 10**9))')
DENY         := cargo-deny
DENY_VERSION := 0.20.2
# ONLY also takes the paths of tests, which become parts of their names.
test_name     = $(if $(filter sql-tests/tests/%,$1),$(subst /,::,$(1:sql-tests/tests/%=%)),$(1:sql-tests/slt/%=%))
SELECTION     = $(foreach word,$(patsubst %.rs,%,$(patsubst %.slt,%,$(ONLY:%/=%))),$(call test_name,$(word)))

# Refuse a wrong shard before anything is installed or built.
SHARDS       := $(shell tools/test.sh shards)
ifneq ($(filter-out $(SHARDS),$(SHARD))$(word 2,$(SHARD) $(if $(SHARD),$(ONLY))),)
$(error SHARD must be one of $(SHARDS), and cannot be combined with ONLY)
endif

export LIBRARY_PATH := $(if $(LIBRARY_PATH),$(LIBRARY_PATH):)$(CURDIR)/.venv/lib
export PATH := $(CURDIR)/.venv/cargo/bin:$(PATH)
# Homebrew does not link its SQLite, and Apple's cannot load extensions.
ifeq ($(shell uname -s),Darwin)
BREW := $(shell brew --prefix 2>/dev/null)
export PATH := $(BREW)/opt/sqlite/bin:$(BREW)/bin:$(PATH)
export LIBRARY_PATH := $(BREW)/opt/sqlite/lib:$(LIBRARY_PATH)
endif
# The setup compiles no Python module, so each must be cached at its first import.
unexport PYTHONDONTWRITEBYTECODE
# Property tests have the same cases in every run. `make torture` draws new ones.
export PROPTEST_RNG_SEED ?= 1

.PHONY: help setup build release optimized-sqlite optimized-duckdb dist manual demo demo-trino slt test test-hosts setup-hosts oracles test-dist test-arm test-musl test-macos soak verify lint check fix header header-check proto proto-check proto-generate bench bench-full torture clean deny-tool
# Cargo and nextest run their own jobs in parallel.
.NOTPARALLEL:

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1|/p' Makefile | awk -F'|' '{ printf "  make %-16s %s\n", $$1, $$2 }'

setup: setup-test-hosts ## install what all tiers of tests need; DRY_RUN=1 only lists it

# A numbered shard needs none of the third-party programs.
setup-hosts: setup-$(if $(filter-out programs,$(SHARD)),shard,test-hosts)
	@:

setup-%:
	@tools/setup.sh $*

# The workspace hack and the simulated disk give every crate the features that it has in the tests,
# so it is compiled once for both.
build: setup-build ## build both extensions, the command and the C library into dist/, optimised and with assertions
	cargo build --locked $(LIBRARIES) -p maniac-workspace-hack --features maniac-disk/sim --lib
	cargo build --locked --manifest-path clients/Cargo.toml --workspace --features maniac-disk/sim --bin maniac $(COMMAND_FEATURES)
	@tools/dist.sh $(BUILD)/debug dist
	@$(LINK_DUCKDB)

release: setup-build ## build the same files with full optimisation, for production and benchmarks
	cargo build --locked --release $(LIBRARIES) --lib
	cargo build --locked --release --manifest-path clients/Cargo.toml
	@tools/dist.sh $(BUILD)/release dist
	@$(LINK_DUCKDB)

optimized-sqlite: ## replace only the SQLite extension in dist/ with an optimised one, without LTO, to measure a change
optimized-duckdb: ## do the same for the DuckDB extension
optimized-sqlite optimized-duckdb: optimized-%: setup-build
	cargo build --locked --profile optimized -p maniac-$* --lib
	@MANIAC_EXTENSION=$* tools/dist.sh $(BUILD)/optimized dist

dist: ## build the packages into dist/packages/TARGET/; TARGET=aarch64-unknown-linux-gnu names another platform
	@tools/setup.sh dist $(TARGET)
	tools/build_target.sh $(TARGET) $(BUILD)/$(TARGET)/dist
	$(PYTHON) tools/packages.py $(TARGET) $(BUILD)/$(TARGET)/dist dist/packages/$(TARGET)

manual: setup-manual ## build the manual as a website, into dist/manual/
	$(PYTHON) tools/manual.py dist/manual

# The demo publishes no events, so its command is built without the clients for Kafka and NATS.
demo: setup-demo ## the main job on real data: 336,776 flights from SQLite through three nodes into a DuckLake
	@$(PYTHON) tools/quiet_build.py $(MAKE) build COMMAND_FEATURES=--no-default-features
	@$(PYTHON) tools/demo.py

demo-trino: setup-trino build ## Trino answers TPC-H from Iceberg tables while SQLite changes them; needs micromamba
	$(PYTHON) tools/demo_trino.py

slt: setup-slt build ## run one .slt file: make slt FILE=merge/columns
	@tools/test.sh slt '$(FILE)'

test: setup-test build ## run the unit tests, the .slt files and a smoke test of each feature, without root; ONLY=lake selects some
	@tools/test.sh test '$(SELECTION)'

test-hosts: setup-hosts build ## run the other tests, with servers and other languages; ONLY=lake selects from both tiers, and SHARD=1 a part
	@SHARD='$(SHARD)' tools/test.sh test-hosts '$(SELECTION)'

oracles: setup-shard build ## compare a mirror, a lake and merges with SQLite once, with a new seed or SEED
	@$(PYTHON) tools/torture.py --minutes '$(MINUTES)' --seed '$(or $(SEED),$(NEW_SEED))' $(ORACLES)

test-dist: setup-test-dist dist manual ## install each package in an empty environment, and run the manual's examples
	cd tools && MANIAC_PACKAGES=$(CURDIR)/dist/packages/$(TARGET) ./forbid_repairs.sh ../$(PYTHON) -m unittest -v tests.test_packages

test-arm: setup-test-arm build ## build the packages for Arm Linux, and test them under QEMU
	$(MAKE) dist TARGET=$(ARM)
	cd tools && ./forbid_repairs.sh ../$(PYTHON) -m unittest -v tests.platforms.Arm

test-musl: setup-test-musl build ## build the packages and the image for musl, and test them in empty roots
	$(MAKE) dist TARGET=$(MUSL)
	cd tools && ./forbid_repairs.sh ../$(PYTHON) -m unittest -v tests.platforms.Musl

test-macos: setup-test-macos ## on Linux: compile for macOS, and test its portable code paths
	tools/portable.sh

verify: check test-hosts oracles test ## run the checks, both tiers of tests and the oracles

lint: setup-check header-check ## check the format, the lints, the types of Python and the C header
	.venv/bin/ruff check
	.venv/bin/ruff format --check
	.venv/bin/mypy --config-file .config/mypy.ini
	@for w in $(WORKSPACES); do echo "fmt $$w"; cargo fmt --manifest-path $$w --all -- --check || exit 1; done
	@for w in $(WORKSPACES); do echo "clippy $$w"; (cd $$(dirname $$w) && cargo clippy --workspace --all-targets --locked -- -D warnings) || exit 1; done

check: lint deny-tool proto-check ## also check the build without features, the gRPC code, licences and advisories
	@for w in . clients; do echo "clippy $$w without features"; (cd $$w && cargo clippy --workspace --all-targets --locked --no-default-features -- -D warnings) || exit 1; done
	@for w in $(WORKSPACES); do echo "deny $$w"; $(DENY) --manifest-path $$w check --hide-inclusion-graph bans licenses sources || exit 1; done
	@# Advisories come from a database on the network: without it that check is left out, and says so.
	@if $(DENY) fetch db 2>/dev/null; then \
	    for w in $(WORKSPACES); do $(DENY) --manifest-path $$w check advisories || exit 1; done; \
	else echo "deny: ADVISORIES NOT CHECKED, their database could not be fetched"; fi

fix: setup-check ## format, and apply the fixes of clippy and ruff
	.venv/bin/ruff check --fix-only
	.venv/bin/ruff format
	@for w in $(WORKSPACES); do cargo fmt --manifest-path $$w --all && \
	    (cd $$(dirname $$w) && cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged) || exit 1; done

# The C header is checked in, so that a build need not compile cbindgen.
header: ## regenerate clients/c/maniac.h
	$(HEADERGEN) clients/c/maniac.h

header-check:
	$(HEADERGEN) $(BUILD)/maniac.h
	@diff -u clients/c/maniac.h $(BUILD)/maniac.h || { echo "maniac.h is out of date: run make header"; exit 1; }

# The generated gRPC code is checked in, so that a build needs no protobuf compiler.
proto: proto-generate ## regenerate the Rust code for raft.proto
	cp $(BUILD)/protogen/maniac.rs $(PROTO)/proto.rs

proto-check: proto-generate
	@cmp $(BUILD)/protogen/maniac.rs $(PROTO)/proto.rs || { echo "proto.rs is out of date: run make proto"; exit 1; }

proto-generate:
	@mkdir -p $(BUILD)/protogen
	cargo run --locked --manifest-path tools/protogen/Cargo.toml -- $(PROTO)/raft.proto $(BUILD)/protogen
	@rustfmt --edition 2024 $(BUILD)/protogen/maniac.rs

bench: ## run every benchmark with a tenth of its work, into target/bench/quick/
	MANIAC_BENCH_SCALE=10 bench/run.sh

bench-full: ## run the usual benchmarks in full, for over half an hour, and generate docs/performance.md
	bench/run.sh

torture: setup build ## run the sweeps in full, with new seeds, for MINUTES=30; ONLY=lake or SUITES='a b' selects some
	@$(PYTHON) tools/torture.py --minutes '$(MINUTES)' $(if $(JOBS),--jobs '$(JOBS)') \
	    $(if $(SEED),--seed '$(SEED)') $(if $(SCALE),--scale '$(SCALE)') --only '$(SELECTION)' $(SUITES)

soak: setup-soak build ## run a service beside real applications for an hour, and plot its resources
	rm -rf $(BUILD)/soak && mkdir -p $(BUILD)/soak
	cd $(BUILD)/soak && PYTHONPATH=$(CURDIR)/sql-tests/support:$(CURDIR)/.venv/hosts/s3:$(CURDIR)/.venv/hosts/plots \
	    $(CURDIR)/tools/forbid_repairs.sh /usr/bin/python3 $(CURDIR)/sql-tests/tests/command/soak.py $(CURDIR)/dist/maniac soak

clean: ## remove what builds and tests leave (the virtual environment stays)
	cargo clean
	rm -rf dist .demo

deny-tool:
	@$(DENY) --version 2>/dev/null | grep -q '^cargo-deny $(DENY_VERSION)$$' || \
	    { echo "installing cargo-deny $(DENY_VERSION) (a minute or two, once)"; \
	      cargo install --locked --quiet --debug cargo-deny@$(DENY_VERSION); }
