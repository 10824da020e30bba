/* Preloaded into a capture: stalls it before a random few of its reads and metadata calls. A signal
 * mostly finds a capture asleep, whereas races need a pause between two calls of one poll. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void stall(void) {
    if (random() % 25 != 0) return;
    /* The test requires this directory, as proof of a stall. */
    syscall(SYS_mkdirat, AT_FDCWD, "../stalled", 0700);
    usleep(250 << random() % 7);
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t offset) {
    stall();
    return syscall(SYS_pread64, file, buffer, length, offset);
}

int statx(int directory, const char *path, int flags, unsigned mask, void *result) {
    stall();
    return syscall(SYS_statx, directory, path, flags, mask, result);
}
