#!/bin/sh
# Installs what a make target needs and the machine lacks, after listing it. Each level includes
# the levels before it:
#
#   build      a C and a C++ compiler
#   demo       sqlite3, Python, DuckDB, DuckLake and the demo's data
#   test-fast  cargo-nextest and openssl
#   test       the other hosts and servers
#   test-dist  Zig and mdBook
#
# `dist`, `manual` and `trino` are the level `demo`, with Zig, mdBook or Trino.
#
# System packages come from apt. Everything else goes to .venv/. With DRY_RUN=1, the script only
# prints the list.
set -eu
cd "$(dirname "$0")/.."

NEXTEST_VERSION=0.9.143
MDBOOK_VERSION=0.5.4
TRINO_VERSION=434
# The newest DuckDB that the extension must refuse, the one that has a DuckLake, and the newest two.
DUCKDB_VERSIONS="1.4.4 1.5.5 1.5.6 2.0.1"

case ${1:-} in
build) level=1 ;;
demo | dist | manual | trino) level=2 ;;
test-fast) level=3 ;;
test | test-dist) level=4 ;;
*) echo "usage: tools/setup.sh build|demo|test-fast|test|dist|manual|trino|test-dist" >&2 && exit 2 ;;
esac
command -v cargo >/dev/null || { echo "setup: Rust 1.95 or newer is required; see https://rustup.rs" >&2; exit 1; }
PATH=$PWD/.venv/cargo/bin:$PATH

packages="" components="" listing=""

# package NAMES COMMAND...: requires Debian packages unless the command succeeds. A program that
# was installed in another way is accepted.
package() {
    names=$1
    shift
    "$@" >/dev/null 2>&1 || packages="$packages $names"
}

# Prints the pinned versions of a component. The component is installed again when they change.
pins() {
    case $1 in
    nextest) echo "$NEXTEST_VERSION" ;;
    mdbook) echo "$MDBOOK_VERSION" ;;
    trino) echo "$TRINO_VERSION" ;;
    duckdb) echo "$DUCKDB_VERSIONS" ;;
    node) cat tools/requirements-node.txt sql-tests/hosts/node/package-lock.json ;;
    *) cat "tools/requirements-$1.txt" ;;
    esac
}

# component NAME DESCRIPTION: requires `install_NAME` unless it has run with the current pins.
component() {
    pins "$1" | cmp -s - ".venv/installed/$1" || components="$components $1" listing="$listing  in .venv/: $2\n"
}

# The requirement files name every package, so that no unpinned package is installed.
pip() { .venv/bin/python -m pip install -q --disable-pip-version-check --no-deps "$@"; }

# Installs packages into a directory of their own, .venv/hosts/NAME.
pip_host() {
    directory=.venv/hosts/$1
    shift
    rm -rf "$directory"
    pip --target "$directory" "$@"
}

install_demo() {
    [ -x .venv/bin/pip ] || python3 -m venv .venv
    pip setuptools==80.9.0
    pip --no-build-isolation -r tools/requirements-demo.txt
    .venv/bin/python tools/link_tools.py .venv/tools
}

install_nextest() {
    CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --quiet --debug --root .venv/cargo \
        --no-default-features "cargo-nextest@$NEXTEST_VERSION"
}

install_mdbook() {
    CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --quiet --debug --root .venv/cargo \
        --no-default-features --features search "mdbook@$MDBOOK_VERSION"
}

install_dist() { pip -r tools/requirements-dist.txt; }
install_dbt() { pip_host dbt -r tools/requirements-dbt.txt; }
install_pytest() { pip_host pytest -r tools/requirements-pytest.txt; }

install_test() {
    pip -r tools/requirements-test.txt
    .venv/bin/python tools/link_tools.py .venv/tools
}

install_duckdb() { for version in $DUCKDB_VERSIONS; do pip_host "$version" "duckdb==$version"; done; }
install_events() { pip_host events -r tools/requirements-events.txt; }
install_iceberg() { pip_host iceberg -r tools/requirements-iceberg.txt; }
install_orms() { pip_host orms -r tools/requirements-orms.txt; }
install_pocketbase() { pip_host pocketbase -r tools/requirements-pocketbase.txt; }
install_s3() { pip_host s3 -r tools/requirements-s3.txt; }

install_trino() {
    command -v micromamba >/dev/null || { echo "setup: Trino comes from conda-forge; install micromamba first" >&2; exit 1; }
    rm -rf .venv/hosts/trino
    micromamba create -q -y -p "$PWD/.venv/hosts/trino" -c conda-forge "trino-server=$TRINO_VERSION"
}

# better-sqlite3 is compiled here, because its install script would download a binary. The tests
# do not need it optimised.
install_node() (
    pip_host node -r tools/requirements-node.txt
    cp sql-tests/hosts/node/package.json sql-tests/hosts/node/package-lock.json .venv/hosts/node
    cd .venv/hosts/node
    wheel=$PWD/nodejs_wheel
    npm=$wheel/lib/node_modules/npm
    PATH=$wheel/bin:$PATH
    node "$npm/bin/npm-cli.js" ci --silent --ignore-scripts --no-fund --no-audit
    cd node_modules/better-sqlite3
    CFLAGS=-O0 CXXFLAGS=-O0 node "$npm/node_modules/node-gyp/bin/node-gyp.js" rebuild --release --jobs max \
        --nodedir "$wheel" >build.log 2>&1 || { cat build.log >&2; exit 1; }
    rm -rf deps build/Release/obj* build/Release/test_extension.node
)

package "gcc libc6-dev" command -v cc
package g++ command -v c++
package binutils command -v objcopy
if [ $level -ge 2 ]; then
    package sqlite3 command -v sqlite3
    package "python3 python3-venv" python3 -c 'import ensurepip, venv'
    component demo "DuckDB, DuckLake and the demo's data"
fi
if [ $level -ge 3 ]; then
    package openssl command -v openssl
    cargo nextest show-config version >/dev/null 2>&1 ||
        component nextest "cargo-nextest $NEXTEST_VERSION (compiled from source, which takes some minutes)"
fi
if [ $level -ge 4 ]; then
    package libsqlite3-dev test -e /usr/include/sqlite3.h
    package postgresql ls /usr/lib/postgresql/*/bin/postgres
    package "php-cli php-sqlite3" php -r "new SQLite3(':memory:'); new PDO('sqlite::memory:');"
    package "ruby ruby-sqlite3" sh -c "ruby -rsqlite3 -e '' || /usr/bin/ruby -rsqlite3 -e ''"
    package ruby-activerecord /usr/bin/ruby -ractive_record -e ''
    package golang-go command -v go
    package golang-github-mattn-go-sqlite3-dev test -d /usr/share/gocode/src/github.com/mattn/go-sqlite3
    package curl command -v curl
    package prometheus sh -c "command -v prometheus && command -v promtool"
    package "chromium chromium-driver" command -v chromedriver
    package fossil command -v fossil
    package faketime command -v faketime
    package nats-server env PATH="$PATH:/usr/sbin" nats-server -v
    package iproute2 command -v ip
    package procps env kill -l
    component test "apsw and four DuckDB extensions"
    component duckdb "DuckDB for Python ($DUCKDB_VERSIONS)"
    component events "clients for Kafka and NATS"
    component iceberg "PyIceberg and Sail, which read Iceberg tables"
    component orms "Django, SQLAlchemy and Alembic"
    component pocketbase "PocketBase, an application with SQLite built in"
    component s3 "moto, an S3 server"
    component pytest "pytest and pytest-xdist"
    component dbt "dbt and dbt-duckdb"
    component node "Node, better-sqlite3 and DuckDB for Node"
fi
if [ "$1" = trino ]; then
    component test "apsw and four DuckDB extensions"
    component trino "Trino $TRINO_VERSION and Java (1.4 GB)"
fi
case $1 in dist) package openssl command -v openssl ;; esac
case $1 in dist | test-dist) component dist "Zig and cargo-zigbuild" ;; esac
case $1 in manual | test-dist) component mdbook "mdBook $MDBOOK_VERSION (compiled from source)" ;; esac

if [ -z "$packages$components" ]; then
    [ -z "${DRY_RUN:-}" ] || echo "setup: nothing needs to be installed."
    exit 0
fi
echo "setup: the following will be installed:"
[ -z "$packages" ] || echo "  system-wide, with apt:$packages"
printf '%b' "$listing"
[ -z "${DRY_RUN:-}" ] || exit 0

if [ -n "$packages" ]; then
    sudo=""
    [ "$(id -u)" -eq 0 ] || sudo=sudo
    for program in apt-get $sudo; do
        command -v $program >/dev/null ||
            { echo "setup: $program is missing. Install these packages, then try again:$packages" >&2; exit 1; }
    done
    $sudo apt-get update -q
    # shellcheck disable=SC2086 # a list of package names
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends $packages
fi
for name in $components; do
    "install_$name"
    mkdir -p .venv/installed
    pins "$name" >".venv/installed/$name"
done
