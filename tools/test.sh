#!/bin/sh
# Runs every suite, also after one failed, and ends with one line per suite. Arguments: the Python of the virtual
# environment, then the Cargo.toml of each workspace.
set -u
cd "$(dirname "$0")/.."
python=$1
shift

# Like all other random tests, these have the same cases each day. `make torture` draws new ones.
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT

# Runs "$@", and keeps its output and its status under a name. POSIX sh has no pipefail.
run() {
    log=$logs/$1
    shift
    { "$@" 2>&1; echo $? >"$log.status"; } | tee "$log"
}

# The tests of a workspace, in its own directory, where its .cargo/config.toml counts.
tests() {
    niceness=$1 directory=$2
    shift 2
    nice -n "$niceness" env -C "$directory" cargo test --locked --workspace --no-fail-fast "$@"
}

# The root's tests wait much, for processes and servers. Meanwhile the others get the time that is left over. Those of
# `torture` have processes that wait for each other too, and are only built.
workspaces=$(dirname "$@")
for workspace in $workspaces; do
    case $workspace in
    .) ;;
    torture) tests 19 torture --no-run ;;
    *) run "cargo $workspace" tests 19 "$workspace" ;;
    esac
done >/dev/null 2>&1 &
beside=$!

echo "== tools"
run tools "$python" -m unittest discover -q -s tools -p 'test_*.py'
for workspace in $workspaces; do
    echo "== cargo $workspace"
    [ "$workspace" = . ] || wait $beside
    if [ -e "$logs/cargo $workspace" ]; then cat "$logs/cargo $workspace"; else run "cargo $workspace" tests 0 "$workspace"; fi
done

# One line with the counts that cargo's and unittest's own summaries give.
summary() {
    if [ "$(cat "$logs/$1.status")" = 0 ]; then verdict=ok; else verdict=FAILED failed=1; fi
    counts=$(awk '
        /^test result: / { for (i = 2; i <= NF; i++) { if ($i == "passed;") p += $(i-1); if ($i == "failed;") f += $(i-1); if ($i == "ignored;") g += $(i-1) } }
        /^Ran [0-9]+ tests? in / { p += $2 }
        END { printf "%d passed, %d failed, %d ignored", p, f, g }' "$logs/$1")
    printf '%-8s %-22s %s\n' "$verdict" "$1" "$counts"
}

echo "== summary"
failed=0
summary tools
for workspace in $workspaces; do summary "cargo $workspace"; done
exit $failed
