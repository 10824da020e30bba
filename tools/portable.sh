#!/bin/sh
# Checks on Linux what can be checked of the port to macOS. `make test-macos` calls it.
#
# 1. Everything that `make test` builds on a Mac is compiled for Apple's Arm target.
# 2. The system layer is linked. The rest also links Apple's frameworks, which only the SDK has.
# 3. The contract, crash and twin tests run with the feature `portable`.
set -eu
cd "$(dirname "$0")/.."
build=${CARGO_TARGET_DIR:-$PWD/target} apple="--locked --target aarch64-apple-darwin"
PATH=$PWD/.venv/bin:$PATH

# shellcheck disable=SC2086 # a list of options
{
    cargo-zigbuild clippy $apple --workspace --all-targets -- -D warnings
    cargo-zigbuild clippy $apple --manifest-path clients/Cargo.toml --workspace --all-targets -- -D warnings
    cargo-zigbuild build $apple -p maniac-disk --tests
}

options="--locked --workspace --features maniac-disk/portable"
# shellcheck disable=SC2086
{
    cargo clippy --locked -p maniac-disk --all-targets --features portable -- -D warnings
    cargo build $options --lib --features maniac-disk/sim
    cargo build $options --manifest-path clients/Cargo.toml --bin maniac
    cargo build --locked --workspace --manifest-path sql-tests/torture/Cargo.toml --lib
}
export MANIAC_DIST="$build/portable" MANIAC_PORTABLE=1
tools/dist.sh "$build/debug" "$MANIAC_DIST"
ln -sfn "$PWD/.venv/tools" "$MANIAC_DIST/duckdb"

# Tests of processes get the feature through MANIAC_DIST, so they need not be compiled again.
run() { cargo nextest run --locked --workspace --config-file "$PWD/.config/nextest.toml" --profile portable "$@"; }
status=0
cargo nextest run --locked -p maniac-disk -p maniac-log -p maniac-store -p maniac-connection \
    -p maniac-workspace-hack --features maniac-disk/portable || status=1
run || status=1
run --manifest-path sql-tests/torture/Cargo.toml || status=1
exit $status
