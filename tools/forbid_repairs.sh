#!/bin/sh
# Runs a command, and fails if a mirror has made a repair that the command has not announced.
# Cargo runs each test through this script. See docs/design/testing.md#repairs.
#
#   forbid_repairs.sh COMMAND [ARGUMENT...]
set -u
folder=$(mktemp -d) || exit
trap 'rm -rf "$folder"' EXIT
# Some tests run a mirror as another user, so everyone may write the log.
chmod 777 "$folder"
export MANIAC_REPAIR_LOG="$folder/repairs"
: >"$MANIAC_REPAIR_LOG"
chmod 666 "$MANIAC_REPAIR_LOG"

"$@"
status=$?

if [ -s "$MANIAC_REPAIR_LOG" ]; then
    echo "The test has not announced these repairs (docs/design/testing.md#repairs):" >&2
    sort "$MANIAC_REPAIR_LOG" | uniq -c >&2
    [ $status -ne 0 ] || status=1
fi
exit $status
