"""Runs the random tests with new seeds until a time budget is spent. `make torture` calls it.

The suite that has used the least time runs next. A suite starts at scale 1, which is at least its
length in `make test-hosts`, and doubles its scale while its share of the budget allows. No run starts
after the deadline, and no run is interrupted. Compiling does not count against the budget.
"""

import argparse
import concurrent.futures as futures
import dataclasses
import functools
import os
import pathlib
import random
import re
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
LOGS = TARGET / "torture-logs"
TORTURE = "sql-tests/torture"
NEXTEST = f"cargo nextest run --locked --workspace --config-file '{ROOT}/.config/nextest.toml' --profile torture"


@dataclasses.dataclass
class Suite:
    """A shell command that reads MANIAC_SEED, and the variables that set its length."""

    command: str
    #: Commands that compile what the suite needs.
    prepare: list
    #: The values at scale 1. The scale divides MANIAC_STRIDE and multiplies the others.
    sizes: dict
    max_scale: int = 64
    #: The crates of its tests, without `maniac-`, and the names of its tests in sql-tests/tests/.
    crates: tuple = ()
    tests: tuple = ()

    def environment(self, seed, scale):
        values = {
            name: max(1, size // scale) if name == "STRIDE" else size * scale
            for name, size in self.sizes.items()
        }
        return {f"MANIAC_{name}": str(value) for name, value in {**values, "SEED": seed}.items()}


@functools.cache
def process_tests():
    """Maps the name of each test in the folders of sql-tests/tests/ to whether it is ignored."""
    forms = (
        ("rs", r"^#\[test\]\n((?:#.*\n)*)fn (\w+)", "#[ignore"),
        ("py", r"^@case((?s:.*?))^def (\w+)", "torture="),
    )
    folder = ROOT / "sql-tests/tests"
    return {
        "::".join([*path.parent.relative_to(folder).parts, path.stem, name]): marker in attributes
        for extension, pattern, marker in forms
        for path in folder.glob(f"*/**/*.{extension}")
        for attributes, name in re.findall(pattern, path.read_text(), re.MULTILINE)
    }


def build(workspace):
    shim = " && cargo build --locked -p maniac-faults" if workspace == TORTURE else ""
    return f"cd {workspace} && {NEXTEST} --no-run{shim}"


def tests(crate, pattern, variables="", prepare=(), max_scale=64, **sizes):
    """Returns a suite of the tests in a crate whose names start with a regular expression."""
    workspace = {"oracle": "clients", "torture": TORTURE}.get(crate, ".")
    # A pattern omits the prefix `smoke_`, and in sql-tests also the folder.
    expression = pattern.replace("::", "::(smoke_)?")
    expression = rf"^\w+::({expression})" if crate == "sql-tests" else f"^({expression})"
    selection = f"package(/^maniac-({crate})$/) & test(/{expression}/)"
    names = tuple(
        name for name in process_tests() if crate == "sql-tests" and re.match(expression, name)
    )
    command = f"cd {workspace} && {variables} {NEXTEST} --test-threads 1 --run-ignored all -E '{selection}'"
    return Suite(
        command,
        [build(workspace), *prepare],
        sizes,
        max_scale if sizes else 1,
        tuple(crate.split("|")),
        names,
    )


def sql(pattern, *arguments, **keywords):
    return tests("sql-tests", pattern, *arguments, **keywords)


def kafka(transaction_version):
    """Returns the tests of Kafka with a simulated cluster that aborts transactions and fences."""
    example = "cargo build --locked --manifest-path clients/Cargo.toml --features kafka-cluster --example kafka_cluster"
    cluster = f"MANIAC_KAFKA_CLUSTER='{TARGET}/debug/examples/kafka_cluster {transaction_version}'"
    return sql("(events|typed_events)::(random_)?kafka", cluster, [example], max_scale=8, STEPS=300)


LONG = "MANIAC_STEPS=60"
OLD_FORMAT = "MANIAC_LAKE_FORMAT=1.0"
OLD_HOST = "MANIAC_HOST=1.5.5"
BUCKETS = "(buckets|bucket_replicas|bucket_writers|partial_stores)::"
S3S_FS = f"cargo install --locked --quiet --debug --root '{TARGET}/s3s-fs' s3s-fs@0.14.1 --features binary"
MINIO = ROOT / ".venv/hosts/minio"
INSTALL_MINIO = f"test -x '{MINIO}/bin/minio' || micromamba create -q -y -p '{MINIO}' -c conda-forge minio-server=2025.01.20"
COPY_ALL = (
    "cargo build --locked --workspace --lib --features maniac-disk/sim,maniac-sink/copy-all"
    f" && tools/dist.sh '{TARGET}/debug' '{TARGET}/copy-all'"
)

SUITES = {
    "properties": tests(
        "sink|chunk|crypto|sqlite-format|store", "", "PROPTEST_RNG_SEED=$MANIAC_SEED"
    ),
    "store_simulation": tests("store", "simulation::", CASES=300),
    "connection_simulation": tests("connection", "(model|simulation)::", CASES=300),
    "raft_simulation": tests("raft", "simulation::", CASES=40),
    "bulk": tests("store|remote", "bulk::every|simulation_tests::bulk", CASES=100),
    "interrupted": tests("store", "interrupted::", STRIDE=9),
    "corrupt_bytes": tests(
        "store", "recovery::a_(tail_torn|byte_flipped)|encryption::any_changed", "MANIAC_STRIDE=1"
    ),
    "fuzz": tests("fuzz", "", INPUTS=2000),
    "crash": tests("torture", "crash::", ROUNDS=50),
    "many_stores": tests("torture", "many_stores::", ROUNDS=100),
    "lost_writes": tests("torture", "lost_writes::", ROUNDS=30),
    "oracle": tests("torture", "oracle::", "MANIAC_STEPS=500", CASES=20),
    "past": tests("torture", "past::", CASES=6),
    "linearizable": tests("torture", "linearizable::", ROUNDS=8),
    "cluster_incidents": sql("cluster_incidents::random_", max_scale=16, ROUNDS=3),
    "cluster_slow_links": sql("cluster_services::slow_links_"),
    "cluster_deploys": sql("cluster_deploys::"),
    "cluster_soak": sql("cluster_soak::", max_scale=32, MINUTES=2),
    "faults": tests("torture", "faults::", STRIDE=4),
    "big": Suite(
        f"'{TARGET}/debug/torture-worker' big $((MANIAC_GIGABYTES + 1))",
        [build(TORTURE)],
        {"GIGABYTES": 1},
        4,
    ),
    "capture": tests("oracle", "random::", CASES=60),
    "damage": tests("oracle", "damage::", CASES=1000),
    "apply": tests("oracle", "apply::", CASES=200),
    "merge_matrix": tests("oracle", "merge_matrix::", STRIDE=23),
    "small_merge_matrices": tests(
        "oracle", "merge_matrix::(fts|rtree|foreign_keys)", max_scale=2, STRIDE=3
    ),
    "faults_of_many_writers": tests("torture", "faults_of_many_writers::", ROUNDS=24),
    "faults_of_several": tests("torture", "faults_of_several::"),
    "apsw": Suite(
        ".venv/bin/python sql-tests/tests/languages/outside_suites.py apsw",
        ["tools/setup.sh suites"],
        {},
        1,
    ),
    "django": Suite(
        "${MANIAC_PYTHON:-/usr/bin/python3} sql-tests/tests/languages/outside_suites.py django",
        ["tools/setup.sh suites"],
        {},
        1,
    ),
    "temporary_branches": sql("temporary_branches::random_", SCALE=3),
    "kill_nine": sql("kill_nine::", ROUNDS=50),
    "schema_steps": sql("schema_steps::", max_scale=1, STEPS=60),
    "schema_merges": sql("schema_merges::", CASES=60),
    "merge_edits": tests("sqlite", "stage_tests::each_edit_", CASES=300),
    "merge_graphs": sql("(merge_graphs|merge_identities)::", CASES=30, SCALE=10),
    "renamed_columns": sql("renamed_columns::", CASES=300),
    "virtual_merges": sql("(virtual_merges|searches)::", CASES=40),
    "followed_files": sql("followed_(files|logs|twins|writers)::random_", max_scale=8, SCALE=4),
    "capture_checks": sql("capture_health::the_check_follows", "MANIAC_STRIDE=1"),
    "capture_kills": sql("capture_costs::an_interrupted_first", "MANIAC_STRIDE=1"),
    "source_events": sql("source_events::events_", "MANIAC_STRIDE=1"),
    "fast_forwards": sql("merge_options::random_", SCALE=4),
    "row_identity": sql("production_merges::random_", SCALE=4),
    "migrations": sql("(migrations|migration_histories)::random_", SCALE=3),
    "wagtail": sql("orms::online_wagtail::", "", ["tools/setup.sh wagtail"]),
    "undo": sql("(undo|undo_advice)::random_", max_scale=8, CASES=50),
    "undo_programs": sql("undo_programs::", "", ["tools/setup.sh programs"]),
    "clones": sql("(clones|merge_rules)::random_"),
    "notes": sql("notes_devices::", "MANIAC_CASES=3", max_scale=4, DAYS=365),
    "erasures": sql("erasing::an_erasure_keeps", "MANIAC_STRIDE=1"),
    "large_changes": sql("large_changes::"),
    "http": sql("monitoring::clients_"),
    "events": sql("(events|typed_events)::(random_|kafka_resumes)", max_scale=4, STEPS=200),
    "event_consumers": sql(
        "event_engines::", "", ["tools/setup.sh consumers"], max_scale=4, STEPS=200
    ),
    **{f"kafka_{version}": kafka(version) for version in (1, 2)},
    "routing": sql("routed_queries::", max_scale=8, CASES=600),
    "ageing": sql("ageing::", max_scale=4, DAYS=48),
    "lake_takeovers": sql("lake_waits::random_", max_scale=8, CASES=4),
    "tenants": sql("tenants::random_", ROUNDS=8),
    "iceberg": sql("iceberg_lifecycle::random_", max_scale=16, SCALE=2),
    "iceberg_catalogs": sql("iceberg_lifecycle::maintenance_"),
    "catalog_faults": sql("catalog_faults::random_", max_scale=16, SCALE=3),
    "trino": Suite(
        ".venv/bin/python tools/demo_trino.py", ["tools/setup.sh trino"], {"ROUNDS": 1}, 4
    ),
    "trino_rules": sql("iceberg_rules::trino_", "", ["tools/setup.sh trino"]),
    "spark_rules": sql("iceberg_rules::spark_", "", ["tools/setup.sh spark"]),
    "buckets": sql(BUCKETS, CASES=3),
    "damaged_backups": sql("damaged_backups::each_"),
    "fuse": sql("capture_health::a_fuse_", "", ["tools/setup.sh fuse"]),
    "deployments": sql(
        "deployments::(random|abandoned)_|remote::(ownership|endings)::",
        f"MANIAC_MINIO='{MINIO}/bin/minio'",
        [INSTALL_MINIO],
        4,
        ROUNDS=1,
    ),
    "bucket_leaders": sql("bucket_leaders::"),
    "bucket_removals": sql("bucket_maintenance::removing_", "MANIAC_STRIDE=1"),
    "bucket_kills": sql("bucket_kills::", STRIDE=41),
    # A second S3 server, so that no quirk of the first is mistaken for the protocol.
    "other_s3": sql(
        f"{BUCKETS}|bucket_(kills|stalls)::",
        f"MANIAC_S3S_FS='{TARGET}/s3s-fs/bin/s3s-fs'",
        [S3S_FS],
        CASES=2,
    ),
    "other_servers": Suite("tools/bucket_servers.sh", ["tools/bucket_servers.sh install"], {}, 1),
    "all_features": sql("all_features::", max_scale=8, STEPS=60),
    "large_entries": sql("cluster_faults::a_large", max_scale=8, MEGABYTES=80),
    "duckdb_versions": sql("(python_hosts|checkpoints|indexes)::"),
    "translated_views": sql("translated_views::"),
    "mirror_histories": sql("mirror_histories::", LONG, CASES=1),
    # In this build, the mirror reloads every changed table instead of applying its changes.
    "mirror_copies": sql(
        "mirror_histories::", f"{LONG} MANIAC_DIST='{TARGET}/copy-all'", [COPY_ALL], CASES=1
    ),
    "mirror_kills": sql("mirror_kills::.*in_large", "MANIAC_ROUNDS=2", max_scale=32, ROWS=100_000),
    "stream_kills": sql("mirror_kills::.*(through_kills|batches)", max_scale=8, ROUNDS=6),
    "virtual_tables": sql("virtual_tables::", STEPS=100),
    "bloated_tables": sql("bloated_tables::"),
    "three_days": sql("three_days::each_"),
    "tpch": sql("tpch::"),
    "mirror_rejects": sql("mirror_rejects::", ROUNDS=25),
    "mirror_numbers": sql("mirror_numbers::", CASES=4),
    "mapped_histories": sql("mapped_histories::", LONG, CASES=1),
    "history_batches": sql("history_batches::", "MANIAC_STEPS=40", CASES=2),
    "located_keys": sql("located_keys::", max_scale=4, STEPS=15),
    "branches_over": sql("branches_over::", LONG, CASES=2),
    "materialized_views": sql("materialized_views::(views|random)_", "MANIAC_STEPS=30", CASES=5),
    "composed_views": sql("composed_views::|view_lifecycle::.*_in_a_lake", max_scale=4, STEPS=5),
    "view_state": sql("view_state::state_in_memory", max_scale=1, COMMITS=10_000),
    "dashboard_views": sql("view_(clock|pivot)::", max_scale=4, STEPS=12),
    "tpc_views": sql("tpc_views::"),
    "tier_times": sql("tier_times::", LONG, CASES=1),
    "tier_readers": sql("tier_readers::", ROUNDS=40),
    "lake_ageing": sql("lake_ageing::(random_|compaction_)", max_scale=4, SCALE=1),
    "lake_snapshots": sql("lake_snapshots::.*random_", max_scale=4, STEPS=90),
    "replica_faults": sql("replica_faults::random_", max_scale=4, ROUNDS=16),
    "lake_options": sql("lake_snapshots::options_of_"),
    "lake_costs": sql("lake_costs::|lake_files::sizes_"),
    "lake_maintenance": sql("lake_maintenance::"),
    "lake_pairs": sql("(combinations|form_changes)::all_pairs_"),
    "lake_pairs_1_0": sql("combinations::all_pairs_", OLD_FORMAT),
    "lake_snapshots_1_0": sql("lake_snapshots::.*random_", OLD_FORMAT, max_scale=4, STEPS=90),
    "lake_pairs_1_5": sql("(combinations|form_changes)::all_pairs_", OLD_HOST),
    "lake_snapshots_1_5": sql("lake_snapshots::.*random_", OLD_HOST, max_scale=4, STEPS=90),
    "mirror_histories_1_5": sql("(mirror|mapped)_histories::", f"{LONG} {OLD_HOST}", CASES=1),
    "mirror_kills_1_5": sql(
        "mirror_kills::.*(through_kills|batches)", OLD_HOST, max_scale=8, ROUNDS=6
    ),
    "lake_triples": sql("combinations::random_", max_scale=16, CASES=4),
    "form_changes": sql("form_changes::random_", max_scale=16, CASES=12),
    "planted_secrets": sql("planted_secrets::"),
    "jobs_file": sql("nightly_jobs::random_nights_of_a_file", max_scale=4, NIGHTS=100),
    "jobs_lake": sql("nightly_jobs::random_nights_of_a_lake", max_scale=1, NIGHTS=100),
    "jobs_tiers": sql("nightly_jobs::random_nights_of_tiers", max_scale=1, NIGHTS=100),
    "lake_consumers": sql("lake_consumers::random_"),
    "lake_readers": sql("lake_snapshots::ducklake_", "MANIAC_STRIDE=1"),
    "lakes": tests("slt", r".*\/lake\/", "MANIAC_STRIDE=1"),
}


@dataclasses.dataclass
class Progress:
    """What a suite has done so far. Times are in seconds."""

    runs: int = 0
    used: float = 0
    last_duration: float = 0
    last_scale: int = 1
    failed: bool = False

    def next_scale(self, suite, share, time_left):
        """Returns the scale of the next run, or None if no further run fits before the deadline."""
        if self.failed or self.last_duration >= time_left:
            return None
        can_double = self.runs and 2 * self.last_duration <= min(share - self.used, time_left)
        return min(2 * self.last_scale, suite.max_scale) if can_double else self.last_scale


def run(name, suite, seed, scale):
    """Runs a suite once and prints the result. Returns whether it passed, and its duration."""
    log, start = LOGS / f"{name}-{seed}.log", time.monotonic()
    with log.open("w") as output:
        environment = os.environ | suite.environment(seed, scale)
        command = [ROOT / "tools/forbid_repairs.sh", "sh", "-c", suite.command]
        status = subprocess.call(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
    duration = time.monotonic() - start
    lines = [
        f"{'FAILED' if status else 'ok':7} {name:22} seed {seed:<10} scale {scale:<3} {duration:5.0f} s"
    ]
    if status:
        lines += [
            f"        output: {log}",
            f"        replay: make torture SUITES={name} SEED={seed} SCALE={scale}",
        ]
    else:
        log.unlink()
    print("\n".join(lines), flush=True)
    return status == 0, duration


def spend(suites, seconds, jobs):
    """Shares `seconds` of wall-clock time among the suites. Returns the Progress of each."""
    deadline, share = time.monotonic() + seconds, seconds * min(1, jobs / len(suites))
    # The order is random, so that short budgets do not always omit the same suites.
    progress = {name: Progress() for name in random.sample(list(suites), len(suites))}
    running = {}
    with futures.ThreadPoolExecutor(jobs) as pool:
        while True:
            for name, state in sorted(progress.items(), key=lambda item: item[1].used):
                scale = state.next_scale(suites[name], share, deadline - time.monotonic())
                if scale and len(running) < jobs and name not in running.values():
                    state.last_scale = scale
                    running[
                        pool.submit(run, name, suites[name], random.randrange(1, 10**9), scale)
                    ] = name
            if not running:
                return progress
            for finished in futures.wait(running, return_when=futures.FIRST_COMPLETED).done:
                state = progress[running.pop(finished)]
                passed, state.last_duration = finished.result()
                state.runs, state.used, state.failed = (
                    state.runs + 1,
                    state.used + state.last_duration,
                    not passed,
                )


def matching(word):
    """Returns the names of the suites that a word of ONLY selects: a crate's folder, or a part of a name."""
    manifest = ROOT / word / "Cargo.toml"
    if manifest.exists():
        crate = re.findall(r'^name = "maniac-(.*)"', manifest.read_text(), re.MULTILINE)[:1]
        return [name for name, suite in SUITES.items() if crate and crate[0] in suite.crates]
    return [
        name for name, suite in SUITES.items() if any(word in text for text in (name, *suite.tests))
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*")
    parser.add_argument(
        "--only", default="", help="folders of crates, or parts of the names of tests and suites"
    )
    parser.add_argument("--minutes", type=float, required=True)
    parser.add_argument(
        "--jobs", type=int, default=len(os.sched_getaffinity(0)), help="suites that run at once"
    )
    parser.add_argument("--seed", type=int, help="run each suite once with this seed")
    parser.add_argument("--scale", type=int, default=1, help="the scale of the run with --seed")
    arguments = parser.parse_args()
    if unknown := set(arguments.suites) - set(SUITES):
        parser.error(f"unknown suite {', '.join(unknown)}; the suites are {' '.join(SUITES)}")
    if not all(value > 0 for value in (arguments.minutes, arguments.jobs, arguments.scale)):
        parser.error("MINUTES, JOBS and SCALE must be greater than 0")
    names = arguments.suites + [name for word in arguments.only.split() for name in matching(word)]
    if arguments.only and not names:
        parser.error(f"ONLY='{arguments.only}' selects no suite; the suites are {' '.join(SUITES)}")
    for word in arguments.only.split():
        if not matching(word):
            print(f"torture: ONLY={word} selects no suite", file=sys.stderr)
    suites = {name: SUITES[name] for name in names or SUITES}

    LOGS.mkdir(parents=True, exist_ok=True)
    for command in dict.fromkeys(command for suite in suites.values() for command in suite.prepare):
        print(f"torture: {command}", flush=True)
        if subprocess.call(command, shell=True, cwd=ROOT):
            return 1
    if arguments.seed is not None:
        return not all(
            [run(name, suite, arguments.seed, arguments.scale)[0] for name, suite in suites.items()]
        )

    start = time.monotonic()
    progress = spend(suites, arguments.minutes * 60, arguments.jobs)
    print("== the slowest suites, by their last run")
    for name, state in sorted(progress.items(), key=lambda item: -item[1].last_duration)[:10]:
        if state.runs:
            print(f"{state.last_duration:7.1f} s  {name} at scale {state.last_scale}")
    print("== summary")
    for name, state in sorted(progress.items()):
        verdict = "FAILED" if state.failed else "ok" if state.runs else "NOT RUN"
        print(f"{verdict:7} {name:22} {state.runs:3} runs {state.used:5.0f} s")
    if not all(state.runs for state in progress.values()):
        print(
            "The budget ended before every suite had run. Raise MINUTES, or select some with SUITES."
        )
    print(
        "make torture ran its suites in {} min {} s.".format(
            *divmod(int(time.monotonic() - start), 60)
        )
    )
    return any(state.failed for state in progress.values())


if __name__ == "__main__":
    sys.exit(main())
