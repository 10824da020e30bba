#!/bin/sh
# Usage: build_target.sh TARGET DIRECTORY
#
# Builds the release binaries for a platform, and copies them to a directory like dist/. Zig compiles
# and links for Linux. A build for macOS needs a Mac, because TLS links Apple's frameworks.
set -eu
cd "$(dirname "$0")/.."
target=$1 output=$2 build=${CARGO_TARGET_DIR:-target}/$1/release
PATH=$PWD/.venv/bin:$PATH
options="--locked --release --target $target"

# An extension must not link SQLite (findings/libsqlite3-sys-extension-links-sqlite.sh).
export SQLITE3_NO_PKG_CONFIG=1
extensions="-p maniac-sqlite -p maniac-duckdb -p maniac-client --lib"
command="--manifest-path clients/Cargo.toml -p maniac-cli --bin maniac"

# shellcheck disable=SC2086 # lists of options
case $target in
*-linux-gnu)
    cargo-zigbuild build $options.2.28 $extensions
    cargo-zigbuild build $options.2.28 $command
    ;;
*-linux-musl)
    # The dependencies are compiled once. Only the last link of the static command differs.
    export RUSTFLAGS="-C target-feature=-crt-static"
    cargo-zigbuild rustc $options -p maniac-sqlite --lib --crate-type cdylib,staticlib
    # After LTO, one object has the extension with its own copy of Rust's runtime. Only its entry
    # points may stay global.
    "${target%%-*}-linux-gnu-nm" -A --quiet "$build/libmaniac.a" |
        awk '$1 ~ /\.a:maniac[.-]/ && $2 ~ /^[BDRT]$/ && $3 !~ /^sqlite3_/ { print $3 }' >"$build/private"
    "${target%%-*}-linux-gnu-objcopy" --localize-symbols "$build/private" "$build/libmaniac.a" "$build/libextension.a"
    cargo-zigbuild rustc $options $command --features static -- -C target-feature=+crt-static \
        -C "metadata=$(cksum <"$build/libextension.a")" -C "link-arg=$(realpath "$build/libextension.a")"
    cp "$build/maniac" "$build/maniac-static"
    # Zig links a program for musl statically unless it is told otherwise.
    cargo-zigbuild rustc $options $command -- -C link-arg=-dynamic
    ;;
*-apple-darwin)
    cargo build $options $extensions
    cargo build $options $command
    ;;
esac
rm -rf "$output"
tools/dist.sh "$build" "$output" "$target"
