#!/bin/sh
# Runs tests against dist/. The Makefile calls it after the setup and the build.
#
#   test.sh slt FILE        one .slt file, by its path or as folder/name
#   test.sh fast            the unit tests, and the .slt files in the default configuration
#   test.sh default [TEXT]  the tests of `make test`; with TEXT, only those whose names contain it
#   test.sh hosts [TEXT]    the others. The filter in .config/nextest.toml separates the two tiers.
set -u
cd "$(dirname "$0")/.." || exit
root=$PWD

# A test takes two of these slots, or one if it mostly waits for servers (.config/nextest.toml).
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(($(nproc 2>/dev/null || sysctl -n hw.ncpu) * 3))}"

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

tier=$1 only=${2:-}
logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT

filter="default()"
[ "$tier" = default ] || filter="not default()"

# A test's name ends with the privilege that it needs. Without that, nextest counts it as skipped.
skip() {
    filter="$filter & not test(/_$1\$/)"
    echo "SKIPPED the tests named *_$1, because $2." >>"$logs/skipped"
}
: >"$logs/skipped"
[ "$(id -u)" -eq 0 ] || skip as_root "this user is not root"
unshare -rm mount -t tmpfs tmpfs /tmp 2>/dev/null || skip in_a_namespace "\`unshare -rm\` is not permitted"
[ "$tier" = default ] || unshare -nm true 2>/dev/null || skip in_a_network "this user cannot create network namespaces"

enter_clients() { cd clients && export MANIAC_LIB_DIR="$root/dist"; }

suite() (
    # shellcheck disable=SC2046 # a list of file names
    case $1 in
    tools) cd tools && exec ../.venv/bin/python -m unittest -q $(find test_*.py ! -name test_packages.py) ;;
    packages) exec .venv/bin/python -m unittest discover -q -s tools -p test_packages.py ;;
    workflows) .venv/hosts/actionlint/bin/actionlint .github/workflows/*.yml; exit ;;
    doctests) cargo test --locked --workspace --doc && enter_clients && exec cargo test --locked --workspace --doc ;;
    clients) enter_clients ;;
    # The tests preload a library that they do not link.
    torture) cd sql-tests/torture && cargo build --locked --workspace --lib ;;
    esac && nextest --ignore-default-filter -E "$filter" --no-tests=pass ${only:+-- "$only"}
)

result() {
    sed -n 's/^ *Summary //p; /^Ran [0-9]/p' "$1"
    awk '/Doc-tests/ { doc = 1 } doc && /^test result/ { n += $4 } END { if (doc) print n " passed" }' "$1"
}

case $tier in
default) suites="root clients torture" others="tools doctests" ;;
hosts) suites="root torture" others="workflows packages" ;;
esac
# The other tests use /proc, namespaces, or a preloaded library that injects faults.
if [ "$(uname -s)" = Darwin ]; then
    suites="root clients" others=doctests filter="$filter & (not package(maniac-sql-tests) | test(/^pages::/))"
    echo "SKIPPED the tests of tools/, sql-tests/tests/ and sql-tests/torture/, which need Linux." >>"$logs/skipped"
fi
[ -n "$only" ] || suites="$others $suites"
for name in $suites; do
    echo "== $name"
    # POSIX sh has no pipefail.
    { suite "$name" 2>&1 && touch "$logs/$name.ok"; } | tee "$logs/$name.log"
done

echo "== summary"
status=0
for name in $suites; do
    if [ -e "$logs/$name.ok" ]; then verdict=ok; else verdict=FAILED status=1; fi
    printf '%-7s %-8s %s\n' $verdict "$name" "$(result "$logs/$name.log")"
done
cat "$logs/skipped"
echo "The other skipped tests belong to another tier: make test, make test-hosts or make torture."
grep -q 'Summary.* [1-9][0-9]* tests\? run' "$logs"/*.log || { echo "No test ran${only:+ for ONLY=$only}." >&2; exit 1; }
exit $status
