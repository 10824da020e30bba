#!/bin/sh
# Usage: dist.sh BUILD_DIRECTORY DIST_DIRECTORY [TARGET]
#
# Copies the libraries and the command. TARGET is Rust's name of their platform; the default is this
# machine's. A build for musl has the static command instead of the DuckDB extension.
# If MANIAC_EXTENSION is sqlite or duckdb, only that extension is copied.
#
# On Linux, the symbols move to DIST_DIRECTORY/.debug/, where gdb, perf and Rust's backtraces find
# them through the .gnu_debuglink section.
set -eu
root=$(dirname "$0")/.. build=$1 dist=$2 target=${3:-$(rustc --print host-tuple)}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
objcopy=$(command -v "${target%%-*}-linux-gnu-objcopy" || echo objcopy)
case $target in *-darwin) suffix=dylib ;; *) suffix=so ;; esac
mkdir -p "$dist/.debug/bin" "$dist/bin"

copy() {
    symbols=$dist/.debug/$2.debug new=$dist/.new.$$
    if [ $suffix = dylib ]; then
        cp "$build/$1" "$new"
    else
        $objcopy --only-keep-debug "$build/$1" "$new"
        mv "$new" "$symbols"
        $objcopy --strip-all --add-gnu-debuglink="$symbols" "$build/$1" "$new"
    fi
    case $2 in *.duckdb_extension) "$root/tools/duckdb_footer.sh" "v$version" "$target" >>"$new" ;; esac
    # Renaming leaves the old file intact for processes that have it mapped.
    mv "$new" "$dist/$2"
}

case ${MANIAC_EXTENSION:-} in
sqlite) copy libmaniac.$suffix maniac.$suffix; exit ;;
duckdb) copy libmaniac_duckdb.$suffix maniac.duckdb_extension; exit ;;
esac

copy libmaniac.$suffix maniac.$suffix
copy maniac bin/maniac
if [ -n "${3:-}" ] && [ "${target##*-}" = musl ]; then
    copy maniac-static bin/maniac-static
else
    copy libmaniac_duckdb.$suffix maniac.duckdb_extension
    copy libmaniac_client.$suffix libmaniac_client.$suffix
    cp "$root/clients/c/maniac.h" "$dist/"
fi
