/* Writes reach other processes without a further call, and the library catches no signal for that.
 * A file has the same identity in the buffer and on the backing file system.
 *
 * Usage: write_back DIRECTORY */
#include <signal.h>

#include "children.h"

int main(int argc, char **argv)
{
    /* Some of these regions have another server than the file's size. */
    const off_t step = 64 << 20;
    struct stat buffered, direct;
    struct sigaction action;
    CHECK(argc == 2);
    const char *path = name_in(argv[1], "log");
    int fd = create_with(path, "first");
    for (off_t at = step; at <= 2 * step; at += step) {
        CHECK(ime_native_pwrite(fd, "x", 1, at) == 1);
        IN_CHILD({
            for (int waited = 0; ime_native_stat(path, &buffered) || buffered.st_size <= at; waited++)
                CHECK(waited < 600 && usleep(50000) == 0);
            char byte;
            CHECK(ime_native_pread(fd, &byte, 1, at) == 1 && byte == 'x');
        });
    }
    CHECK(sigaction(SIGTERM, NULL, &action) == 0 && action.sa_handler == SIG_DFL);
    CHECK(ime_native_stat(path, &buffered) == 0 && stat(path + strlen("ime://"), &direct) == 0);
    CHECK(buffered.st_dev == direct.st_dev && buffered.st_ino == direct.st_ino);
    return 0;
}
