/* Preloaded into a process: kills it after its n-th rename, or fails all renames from that one on. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

static int is_due(const char *name, int count) { return getenv(name) && count >= atoi(getenv(name)); }

int rename(const char *from, const char *to) {
    static _Atomic int renames;
    int count = ++renames;
    if (is_due("FAIL_FROM_RENAME", count)) return errno = EIO, -1;
    int result = renameat(AT_FDCWD, from, AT_FDCWD, to);
    if (is_due("KILL_AT_RENAME", count)) raise(SIGKILL);
    return result;
}
