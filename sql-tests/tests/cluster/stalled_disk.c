/* Preloaded into a node: its fsyncs do not return while the file that STALL_FILE names exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void stall(void) {
    while (access(getenv("STALL_FILE"), F_OK) == 0) usleep(10000);
}

int fsync(int file) {
    stall();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    stall();
    return syscall(SYS_fdatasync, file);
}
