# The commands a person runs, and the same ones CI runs. `make help` lists them.
#
# What a build leaves behind: dist/ (the two extensions), .venv/ (pinned command-line tools), target/ (cargo's).

SHELL       := /bin/sh
TARGET      := $(or $(CARGO_TARGET_DIR),target)
VENV        := .venv
PYTHON      := $(VENV)/bin/python
VERSION     := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
# The workspaces beside the root one: each links a SQLite of its own, so each has a lock file of its own.
WORKSPACES  := Cargo.toml $(wildcard bench/Cargo.toml oracle/Cargo.toml torture/Cargo.toml fuzz/Cargo.toml)
DIST        := dist/maniac.so dist/maniac.duckdb_extension dist/libmaniac_client.so dist/maniac.h
SETUP_STAMP := $(VENV)/.setup-done
DENY        := cargo-deny
DENY_VERSION := 0.20.2

.PHONY: help setup build compile test verify check fix demo bench bench-full torture clean deny-tool

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1|/p' Makefile | awk -F'|' '{ printf "  make %-10s %s\n", $$1, $$2 }'

setup: $(SETUP_STAMP) ## install what is missing: sqlite3, a virtual environment with the pinned duckdb tools

$(SETUP_STAMP): tools/setup.sh tools/link_tools.py tools/requirements.txt tools/requirements-orms.txt tools/requirements-s3.txt \
                tools/requirements-node.txt sql-tests/hosts/node/package-lock.json
	tools/setup.sh $(VENV)
	@touch $@

build: $(DIST) ## release builds into dist/: the two extensions, and the C library with its header

# One build for the three: what they share is compiled once, and they are linked side by side.
compile: | setup
	cargo build --release --locked -p maniac-sqlite -p maniac-duckdb -p maniac-client

# Renamed into place: a process that has the old file mapped keeps it whole. Cargo decides whether there is work.
dist/maniac.so: compile
	@mkdir -p dist
	@cp $(TARGET)/release/libmaniac.so dist/.maniac.so && mv dist/.maniac.so $@

dist/maniac.duckdb_extension: compile
	@mkdir -p dist
	@$(PYTHON) tools/duckdb_footer.py $(TARGET)/release/libmaniac_duckdb.so $@ --version v$(VERSION)

dist/libmaniac_client.so: compile
	@mkdir -p dist
	@cp $(TARGET)/release/libmaniac_client.so dist/.client.so && mv dist/.client.so $@

# For the whole workspace, so that crates get the features that they have in the tests, and are compiled once for both.
dist/maniac.h: compile
	@mkdir -p dist
	cargo build --quiet --locked --workspace --example header
	$(TARGET)/debug/examples/header dist/.maniac.h
	@mv dist/.maniac.h $@

test: build ## unit tests, property tests, and the .slt files against the real sqlite3 and duckdb
	tools/test.sh $(PYTHON) $(WORKSPACES)

verify: ## format, clippy with warnings as errors, licences and advisories, then every test; changes nothing
	@# The release build ends with work for one core, which leaves the other one to the checks.
	@$(MAKE) build & build=$$!; $(MAKE) check; checked=$$?; wait $$build && exit $$checked
	$(MAKE) test

check: deny-tool ## what `verify` does, without the tests
	@for w in $(WORKSPACES); do echo "fmt $$w"; cargo fmt --manifest-path $$w --all -- --check || exit 1; done
	@for w in $(WORKSPACES); do echo "clippy $$w"; (cd $$(dirname $$w) && cargo clippy --workspace --all-targets --locked -- -D warnings) || exit 1; done
	@for w in $(WORKSPACES); do echo "deny $$w"; $(DENY) --manifest-path $$w check --hide-inclusion-graph bans licenses sources || exit 1; done
	@# Advisories come from a database on the network: without it that check is left out, and says so.
	@if $(DENY) fetch db 2>/dev/null; then \
	    for w in $(WORKSPACES); do $(DENY) --manifest-path $$w check advisories || exit 1; done; \
	else echo "deny: ADVISORIES NOT CHECKED, their database could not be fetched"; fi

fix: ## format, and apply what clippy can apply
	@for w in $(WORKSPACES); do cargo fmt --manifest-path $$w --all && \
	    (cd $$(dirname $$w) && cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged) || exit 1; done

demo: build ## the main job on real data: 336,776 flights in SQLite, analysed in DuckDB while they change
	$(PYTHON) tools/demo.py

bench: build ## every benchmark with a tenth of its work: bench/target/quick/RESULTS.md
	MANIAC_BENCH_SCALE=10 bench/run.sh

bench-full: build ## every benchmark in full, for hours: bench/RESULTS.md, which is kept
	bench/run.sh

torture: build ## hours of it: 1,000 crashes, 500 machines that stop, a million captured transactions, fuzzing, 5 GB
	VERSION=$(VERSION) tools/torture.sh $(SUITES)

clean: ## remove what builds and tests leave (the virtual environment stays)
	cargo clean
	rm -rf dist .demo bench/target oracle/target torture/target fuzz/target

deny-tool:
	@$(DENY) --version 2>/dev/null | grep -q '^cargo-deny $(DENY_VERSION)$$' || \
	    { echo "installing cargo-deny $(DENY_VERSION) (a minute or two, once)"; \
	      cargo install --locked --quiet --debug cargo-deny@$(DENY_VERSION); }
