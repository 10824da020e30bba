#!/bin/sh
# Runs tests against dist/. The Makefile calls it after the setup and the build.
#
#   test.sh slt FILE    one .slt file, by its path or as folder/name
#   test.sh fast        the unit tests, and the .slt files in the default configuration
#   test.sh all [TEXT]  all workspaces, even after a failure; with TEXT, only tests whose names contain it
set -u
cd "$(dirname "$0")/.." || exit
root=$PWD

# A test takes two of these slots, or one if it mostly waits for servers (.config/nextest.toml).
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(($(nproc) * 3))}"

# `--workspace` keeps the features of `make build`. With `-p`, Cargo would compile crates again.
nextest() { cargo nextest run --locked --workspace --config-file "$root/.config/nextest.toml" "$@"; }

case $1 in
slt)
    name=${2##*slt/}
    name=${name%.slt}
    [ -f "sql-tests/slt/$name.slt" ] ||
        { echo "FILE='$2' names no file in sql-tests/slt/. Example: make slt FILE=merge/columns" >&2; exit 2; }
    nextest --test slt -E "test(=$name)"
    exit
    ;;
fast)
    # In other configurations, a test's name has three parts: configuration/folder/file.
    nextest --lib --test slt -E 'not test(/\/.*\//)'
    exit
    ;;
esac

only=${2:-}
logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT

suite() (
    case $1 in
    tools) exec .venv/bin/python -m unittest discover -q -s tools -p 'test_*.py' ;;
    oracle) cd oracle ;;
    clients) cd clients && export MANIAC_LIB_DIR="$root/dist" ;;
    # The tests preload a library that they do not link.
    torture) cd torture && cargo build --locked -p maniac-faults ;;
    esac && nextest ${only:+--no-tests=pass -- "$only"}
)

suites="root clients oracle torture"
[ -n "$only" ] || suites="tools $suites"
for name in $suites; do
    echo "== $name"
    # POSIX sh has no pipefail.
    { suite "$name" 2>&1 && touch "$logs/$name.ok"; } | tee "$logs/$name.log"
done

echo "== summary"
status=0
for name in $suites; do
    if [ -e "$logs/$name.ok" ]; then verdict=ok; else verdict=FAILED status=1; fi
    printf '%-7s %-8s %s\n' $verdict "$name" "$(sed -n 's/^ *Summary //p; /^Ran [0-9]/p' "$logs/$name.log")"
done
grep -q 'Summary.* [1-9][0-9]* tests\? run' "$logs"/*.log || { echo "No test ran${only:+ for ONLY=$only}." >&2; exit 1; }
exit $status
