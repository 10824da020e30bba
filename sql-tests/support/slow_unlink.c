/* Preloaded into a process: delays the removal of each log segment by a second. */
#include <fcntl.h>
#include <string.h>
#include <unistd.h>

int unlink(const char *path) {
    if (strstr(path, ".wals")) sleep(1);
    return unlinkat(AT_FDCWD, path, 0);
}
