#!/bin/sh
# Runs the random tests at length, also after one failed, and says of each how it went and how long it took. Arguments:
# the suites to run, or none for all. Each leaves what it printed in target/torture-logs/. JOBS of them run at once.
set -u
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
logs=$target/torture-logs

ALL="properties store_simulation connection_simulation raft_simulation interrupted crash lost_writes oracle past many_stores
     linearizable faults big fuzz bucket_kills other_s3 capture apply merge_matrix virtual_merges mirror_histories
     mirror_copies mirror_kills tier_readers tier_times lake_flushes mapped_histories branches_over maintained_views
     mirror_numbers lakes"

# The tests of a crate, of sql-tests, and of a workspace beside the root one.
crate() { name=$1; shift; cargo test --locked --profile torture -p "maniac-$name" "$@" -- --nocapture; }
sql() { cargo test --locked -p maniac-sql-tests --no-fail-fast "$@" -- --nocapture; }
beside() { (cd "$1" && cargo test --locked --release --test "$2" -- --nocapture); }

suite() {
    case $1 in
    properties)
        export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-$began}" && echo "PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
        cargo test --locked --workspace --exclude maniac-sql-tests ;;
    store_simulation) MANIAC_CASES=20000 crate store --test simulation ;;
    connection_simulation) MANIAC_CASES=10000 crate connection --test model --test simulation ;;
    raft_simulation) MANIAC_CASES=5000 crate raft --test simulation ;;
    interrupted) MANIAC_STRIDE=1 crate store --test interrupted ;;
    crash | many_stores) MANIAC_ROUNDS=1000 beside torture "$1" ;;
    lost_writes) MANIAC_ROUNDS=500 beside torture "$1" ;;
    oracle) MANIAC_CASES=2000 MANIAC_STEPS=500 beside torture "$1" ;;
    past) MANIAC_CASES=1000 beside torture "$1" ;;
    linearizable) MANIAC_ROUNDS=300 beside torture "$1" ;;
    faults) MANIAC_STRIDE=1 beside torture "$1" ;;
    big) cd torture && cargo run --locked --release --bin torture-worker big 5 ;;
    fuzz) cd fuzz && MANIAC_INPUTS=50000 cargo test --locked -- --nocapture ;;
    bucket_kills) MANIAC_STRIDE=1 sql --test "$1" ;;
    other_s3)
        # So that no quirk of one S3 server is taken for the protocol.
        cargo install --locked --quiet --debug --root "$target/s3s-fs" s3s-fs@0.14.1 --features binary &&
            MANIAC_S3S_FS=$target/s3s-fs/bin/s3s-fs sql --test buckets --test bucket_kills \
                --test bucket_replicas --test bucket_writers --test bucket_stalls --test partial_stores ;;
    capture) MANIAC_SEEDS=34000 beside oracle random ;;
    apply) MANIAC_CASES=20000 beside oracle "$1" ;;
    merge_matrix) MANIAC_STRIDE=1 beside oracle "$1" ;;
    virtual_merges) MANIAC_CASES=3000 sql --test "$1" ;;
    mirror_histories) MANIAC_CASES=300 MANIAC_STEPS=60 sql --test "$1" ;;
    mirror_copies)
        # The same with every changed table copied instead of followed.
        cargo build --release --locked -p maniac-duckdb --features copy-all &&
            mkdir -p "$target/copy-all" && cp dist/maniac.so "$target/copy-all/" &&
            .venv/bin/python tools/duckdb_footer.py "$target/release/libmaniac_duckdb.so" \
                "$target/copy-all/maniac.duckdb_extension" --version "v$VERSION" &&
            MANIAC_DIST=$target/copy-all MANIAC_CASES=100 MANIAC_STEPS=60 sql --test mirror_histories ;;
    mirror_kills) MANIAC_ROWS=3000000 MANIAC_ROUNDS=2 sql --test "$1" in_large ;;
    mirror_numbers) MANIAC_CASES=100 sql --test "$1" ;;
    lakes) MANIAC_STRIDE=1 sql --test slt lake/ ;;
    tier_readers) MANIAC_ROUNDS=1000 sql --test "$1" ;;
    lake_flushes) MANIAC_ROUNDS=1000 sql --test "$1" many_shapes ;;
    mapped_histories | branches_over | maintained_views | tier_times) MANIAC_CASES=100 MANIAC_STEPS=60 sql --test "$1" ;;
    *) echo "there is no such suite; there are" $ALL && false ;;
    esac
}

if [ $# -ne 1 ]; then
    printf '%s\n' ${*:-$ALL} | xargs -n 1 -P "${JOBS:-1}" tools/torture.sh
    exit
fi
mkdir -p "$logs"
began=$(date +%s)
if (suite "$1") >"$logs/$1.log" 2>&1; then verdict=ok; else verdict=FAILED; fi
printf '%-8s %-22s %5d s\n' $verdict "$1" $(($(date +%s) - began))
[ $verdict = ok ] || { tail -n 20 "$logs/$1.log"; exit 1; }
