#!/bin/sh
# Usage: duckdb_footer.sh VERSION TARGET
#
# Prints the 534 bytes that turn a shared object into a DuckDB extension when they are appended.
#
#   offset  size  content
#   0       4     00 93 04 10: a WebAssembly custom section of 531 bytes whose name has 16
#   4       16    "duckdb_signature"
#   20      2     80 04: 512 bytes follow
#   22      256   eight fields of 32 bytes, zero-padded: three unused, ABI, extension version,
#                 C API version, platform, "4" (the footer's own version)
#   278     256   signature; zeroes when unsigned
#
# DuckDB reads the last 512 bytes, so the file must end here. The ABI `C_STRUCT` promises that the
# extension uses only the stable C API of the version named, which every later DuckDB keeps.
set -eu
version=$1 target=$2
case $target in
x86_64-*-linux-gnu) platform=linux_amd64 ;;
aarch64-*-linux-gnu) platform=linux_arm64 ;;
x86_64-*-linux-musl) platform=linux_amd64_musl ;;
aarch64-*-linux-musl) platform=linux_arm64_musl ;;
x86_64-apple-darwin) platform=osx_amd64 ;;
aarch64-apple-darwin) platform=osx_arm64 ;;
*) echo "duckdb_footer: no DuckDB platform is known for $target" >&2 && exit 1 ;;
esac
[ ${#version} -le 32 ] || { echo "duckdb_footer: the version $version is longer than 32 bytes" >&2; exit 1; }

printf '\000\223\004\020duckdb_signature\200\004'
printf '%-32s' "" "" "" C_STRUCT "$version" v1.2.0 $platform 4 | tr ' ' '\000'
head -c 256 /dev/zero
