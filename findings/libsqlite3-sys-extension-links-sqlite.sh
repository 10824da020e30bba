#!/bin/sh
# libsqlite3-sys 0.38.0 with the feature loadable_extension: the build script asks the linker for
# SQLite if pkg-config knows it, although an extension calls only its host's SQLite. A linker that
# does not search the system's directories, such as Zig's for another glibc, then fails.
# `make dist` sets SQLITE3_NO_PKG_CONFIG.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src
touch src/lib.rs
cat >Cargo.toml <<'END'
[package]
name = "extension"
edition = "2024"
[dependencies]
libsqlite3-sys = { version = "=0.38.0", features = ["loadable_extension"] }
END
printf 'Name: SQLite\nDescription: SQLite\nVersion: 3.40.1\nLibs: -lsqlite3\n' >sqlite3.pc
links() {
    env "$@" PKG_CONFIG_PATH="$dir" cargo check -q --target-dir target
    echo "links: $(cat target/debug/build/libsqlite3-sys-*/output | sed -n 's/^cargo:rustc-link-lib=//p')."
}
{ links; links SQLITE3_NO_PKG_CONFIG=1; } >seen
diff - seen <<'END'
links: sqlite3.
links: .
END
