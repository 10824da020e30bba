#!/bin/sh
# Runs tests against dist/. The Makefile calls it after the setup and the build.
#
#   test.sh slt FILE           one .slt file, by its path or as folder/name
#   test.sh test [ONLY]        the first tier
#   test.sh test-hosts [ONLY]  the second tier; with ONLY, the matching tests of both tiers
#   test.sh shards             lists the shards of the second tier
#
# ONLY is a list of words. Each is the folder of a crate, or a part of the tests' names. With SHARD
# set, test-hosts runs only that shard.
set -u
cd "$(dirname "$0")/.." || exit
root=$PWD

# The unit tests, the .slt files in the default configuration, which are named folder/file, and the
# other tests that are named smoke_*.
FIRST_TIER='not kind(test) | test(/^[^\/]+\/[^\/]+$/) | test(/(^|::)smoke_/)'

# The tests that need more than `setup.sh shard` installs. They are the shard `programs`, together
# with the packages and the workflows. nextest divides all others among the numbered shards.
PROGRAMS='test(/^(cluster::cluster_deploys|follow::followed_programs|merge::undo_programs)::/)
  | test(/^languages::(frameworks|node_duckdb|orms|plain_names|virtual_tables)::/)
  | test(/^command::(dashboard::.*chromium|monitoring::(promtool_|real_prometheus))/)
  | test(/^history::(typed_)?events::.*(kafka|nats)/)
  | test(/^lake::(iceberg_rules::pyiceberg_|lake_snapshots::ducklake_)/)
  | test(/^merge::(migrations::scripts_of_django|undo::the_oldest_sqlite)/)
  | test(/^mirror::(geopackages::|jobs::node_)/)
  | test(/^(remote::ownership::pocketbase_|store::forks::gunicorn)/)
  | test(/^views::(routed_reports|routing)::(django_|node|sqlalchemy_)/)'
NUMBERED_SHARDS=10

shards() { seq $NUMBERED_SHARDS && echo programs; }
[ "$1" != shards ] || { shards; exit; }

# A test takes two of these slots, or one if it mostly waits for servers (.config/nextest.toml).
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(($(nproc 2>/dev/null || sysctl -n hw.ncpu) * 3))}"

# `--workspace` keeps the features of `make build`. With `-p`, Cargo would compile crates again.
nextest() { cargo nextest run --locked --workspace --color never --config-file "$root/.config/nextest.toml" "$@"; }

if [ "$1" = slt ]; then
    name=${2##*slt/}
    name=${name%.slt}
    [ -f "sql-tests/slt/$name.slt" ] ||
        { echo "FILE='$2' names no file in sql-tests/slt/. Example: make slt FILE=merge/columns" >&2; exit 2; }
    nextest --test slt -E "test(=$name)"
    exit
fi

tier=$1 only=${2:-} shard="" partition="" start=$(date +%s)
[ "$tier" = test ] || shard=${SHARD:-}
logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT
: >"$logs/skipped"

# A test's name ends with the privilege that it needs. Without that, nextest counts it as skipped.
runnable="all()"
skip() {
    runnable="$runnable & not test(/_$1\$/)"
    echo "SKIPPED the tests named *_$1, because $2." >>"$logs/skipped"
}

if [ "$tier" = test ]; then
    suites="root clients" others="tools doctests"
else
    suites="root clients torture" others="workflows packages"
    [ "$(id -u)" -eq 0 ] || skip as_root "this user is not root"
    unshare -rm mount -t tmpfs tmpfs /tmp 2>/dev/null || skip in_a_namespace "\`unshare -rm\` is not permitted"
    unshare -nm true 2>/dev/null || skip in_a_network "this user cannot create network namespaces"
fi
case $shard in
programs) suites=root ;;
?*) others="" partition="slice:$shard/$NUMBERED_SHARDS" ;;
esac
# A Python case names the variable with its outside data. Without that, it counts as skipped too.
for variable in $(sed -n 's/^@case(.*needs="\([A-Z_]*\)".*/\1/p' sql-tests/tests/*/*.py sql-tests/tests/*/*/*.py | sort -u); do
    [ "$tier" = test ] || printenv "$variable" >/dev/null ||
        echo "SKIPPED the cases that need outside data in $variable, which is not set." >>"$logs/skipped"
done
# The other tests use /proc, namespaces, or a preloaded library that injects faults.
if [ "$(uname -s)" = Darwin ]; then
    others=doctests runnable="not package(/^maniac-(sql-tests|oracle)$/) | test(/^manual::/)"
    echo "SKIPPED the tests of tools/ and most of sql-tests/tests/, which need Linux." >>"$logs/skipped"
fi
[ -n "$only" ] || suites="$others $suites"

# Prints the name of the crate in a folder, or fails if there is none.
crate_in() { grep -qs '^\[package\]' "$root/$1/Cargo.toml" && sed -n 's/^name = "\(.*\)"/\1/p' "$root/$1/Cargo.toml" | head -1; }

# Prints the filter for a word of ONLY in the current workspace, or nothing for a crate of another.
word_filter() {
    if ! crate=$(crate_in "$1"); then
        echo "test(~$1)"
    elif [ "$(cargo locate-project --workspace --manifest-path "$root/$1/Cargo.toml")" = "$(cargo locate-project)" ]; then
        echo "package(=$crate)"
    fi
}

# workspace TARGETS...: runs the selected tests of the current workspace. TARGETS are the options of
# Cargo that build its part of the first tier, if it has one.
workspace() {
    selected="all()"
    [ -z "$only" ] || selected=$(for word in $only; do word_filter "$word"; done | paste -sd'|' -)
    [ -n "$selected" ] || return 0
    if [ "$tier" = test ]; then
        selected="($selected) & ($FIRST_TIER)"
    else
        [ -n "$only" ] || [ $# -eq 0 ] || selected="not ($FIRST_TIER)"
        set --
    fi
    nextest "$@" -E "($selected) & ($runnable)" ${only:+--no-tests=pass} ${partition:+--partition "$partition"}
}

# Only the root workspace has tests of third-party programs.
narrow_to_shard() {
    case $shard in
    programs) runnable="$runnable & ($PROGRAMS)" ;;
    ?*) runnable="$runnable & not ($PROGRAMS)" ;;
    esac
}

enter_clients() { cd clients && export MANIAC_LIB_DIR="$root/dist"; }

suite() (
    # shellcheck disable=SC2046 # a list of file names
    case $1 in
    tools) cd tools && ./forbid_repairs.sh ../.venv/bin/python -m unittest -q $(find tests/test_*.py ! -name test_packages.py) ;;
    packages) cd tools && ./forbid_repairs.sh ../.venv/bin/python -m unittest -q tests.test_packages ;;
    workflows) .venv/hosts/actionlint/bin/actionlint .github/workflows/*.yml ;;
    doctests) cargo test --locked --workspace --doc && enter_clients && cargo test --locked --workspace --doc ;;
    root) narrow_to_shard && workspace --lib --test '*' ;;
    clients) enter_clients && workspace --lib --bins --test tour ;;
    # The tests preload a library that they do not link.
    torture) cd sql-tests/torture && cargo build --locked -p maniac-faults && workspace ;;
    esac
)

result() {
    sed -n 's/^ *Summary //p; /^Ran [0-9]/p' "$1"
    awk '/Doc-tests/ { doc = 1 } doc && /^test result/ { n += $4 } END { if (doc) print n " passed" }' "$1"
}

for name in $suites; do
    echo "== $name"
    # POSIX sh has no pipefail.
    { suite "$name" 2>&1 && touch "$logs/$name.ok"; } | tee "$logs/$name.log"
done

# nextest prints a line such as `PASS [ 1.234s] (7/9) binary name` for each test, and repeats failures.
sed -n 's/^ *[A-Z][A-Z +-]* \[ *\([0-9.]*\)s\] \(([ 0-9/]*) \)\{0,1\}/\1 /p' "$logs"/*.log | sort -rn | uniq >"$logs/times"
echo "== the slowest tests"
awk 'NR <= 10 { printf "%7.1f s  %s\n", $1, $3 }' "$logs/times"

# The end of a long log repeats the last lines of each panic's message.
awk '/^ *thread .* panicked at/ { title = $0; count = 0; next }
    title && /^ *(stack backtrace:|note: run with)/ {
        print (failures++ ? "" : "== failures\n") title
        for (i = count > 4 ? count - 4 : 0; i < count; i++) print lines[i]
        title = ""
    }
    title && /[[:alnum:]]/ { lines[count++] = substr($0, 1, 400) }' "$logs"/*.log

echo "== summary"
status=0
for name in $suites; do
    if [ -e "$logs/$name.ok" ]; then verdict=ok; else verdict=FAILED status=1; fi
    [ $verdict = FAILED ] || [ -z "$only" ] || grep -q 'Summary.*] [1-9]' "$logs/$name.log" || continue
    printf '%-7s %-9s %s\n' $verdict "$name" "$(result "$logs/$name.log")"
done
cat "$logs/skipped"
echo "Tests of other tiers${shard:+ and shards}${only:+, and those that ONLY does not select,} count as skipped. See docs/design/testing.md."
seconds=$(($(date +%s) - start))
echo "make $tier${shard:+ SHARD=$shard} compiled and ran its tests in $((seconds / 60)) min $((seconds % 60)) s."

# A misspelled word must not pass because another word has selected tests.
[ $status -ne 0 ] || for word in $only; do
    crate=$(crate_in "$word") && grep -q " ${crate}[ :]" "$logs/times" && continue
    cut -d' ' -f3 "$logs/times" | grep -qF -- "$word" && continue
    echo "No test ran for ONLY=$word. make test-hosts searches both tiers, and make torture the long runs." >&2
    status=1
done
exit $status
