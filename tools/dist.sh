#!/bin/sh
# Usage: dist.sh BUILD_DIRECTORY DIST_DIRECTORY
#
# Copies the three libraries and the command without their symbols. The symbols go to DIST_DIRECTORY/.debug/, where
# gdb, perf and Rust's backtraces find them through the .gnu_debuglink section.
set -eu
root=$(dirname "$0")/.. build=$1 dist=$2
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
mkdir -p "$dist/.debug/bin" "$dist/bin"

copy() {
    symbols=$dist/.debug/$2.debug new=$dist/.new.$$
    objcopy --only-keep-debug "$build/$1" "$new"
    mv "$new" "$symbols"
    objcopy --strip-all --add-gnu-debuglink="$symbols" "$build/$1" "$new"
    case $2 in *.duckdb_extension) "$root/tools/duckdb_footer.sh" "v$version" >>"$new" ;; esac
    # Renaming leaves the old file intact for processes that have it mapped.
    mv "$new" "$dist/$2"
}

copy libmaniac.so maniac.so
copy libmaniac_duckdb.so maniac.duckdb_extension
copy libmaniac_client.so libmaniac_client.so
copy maniac bin/maniac
