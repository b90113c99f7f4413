/* For each name on standard input, prints the file's mode, size and contents, or an errno.
 *
 * Usage: examine DIRECTORY UID
 *
 * With a directory that starts with "ime:" it uses the C API, and otherwise the C library. */
#include "check.h"

#include <grp.h>

#define CALL(name, ...) (is_native ? ime_native_##name(__VA_ARGS__) : name(__VA_ARGS__))

int main(int argc, char **argv)
{
    CHECK(argc == 3);
    int is_native = strncmp(argv[1], "ime:", 4) == 0, id = atoi(argv[2]), fd;
    char name[256], data[256];
    struct stat status;
    if (is_native)
        ime_native_init();
    CHECK(CALL(stat, argv[1], &status) == 0);
    CHECK(setgroups(0, NULL) == 0 && setgid(id) == 0 && setuid(id) == 0);
    while (scanf("%255s", name) == 1) {
        const char *path = name_in(argv[1], name);
        if (CALL(stat, path, &status) != 0 || (fd = CALL(open, path, O_RDONLY, 0)) < 0) {
            puts(errno == ENOENT ? "ENOENT" : errno == EACCES ? "EACCES" : strerror(errno));
        } else {
            int got = CALL(read, fd, data, sizeof data);
            CHECK(got >= 0 && CALL(close, fd) == 0);
            printf("%o %d %.*s\n", status.st_mode & 0777, (int)status.st_size, got, data);
        }
        fflush(stdout);
    }
    return 0;
}
