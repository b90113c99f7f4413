/* Uses buffer files that exceed the process's file size limit (ulimit -f).
 *
 * Usage: limits DIRECTORY */
#include <sys/resource.h>

#include "check.h"

int main(int argc, char **argv)
{
    enum { LEN = 3 << 20 };
    struct rlimit limit = {1 << 20, 1 << 20};
    char *data = malloc(LEN), back[8];
    CHECK(argc == 2);
    const char *path = name_in(argv[1], "limits");
    fill(data, LEN, 3);
    int fd = ime_native_open(path, O_RDWR | O_CREAT, 0600);
    CHECK(fd >= 0 && ime_native_pwrite(fd, data, LEN, 0) == LEN);
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
    /* SIGXFSZ would kill the program. */
    CHECK(setrlimit(RLIMIT_FSIZE, &limit) == 0);
    fd = ime_native_open(path, O_RDONLY, 0);
    CHECK(fd >= 0 && ime_native_lseek(fd, 0, SEEK_END) == LEN);
    CHECK(ime_native_read(fd, back, 8) == 0);
    CHECK(ime_native_lseek(fd, -8, SEEK_END) == LEN - 8 && ime_native_read(fd, back, 8) == 8);
    CHECK(memcmp(back, data + LEN - 8, 8) == 0);
    FAILS(ime_native_lseek(fd, -LEN - 1, SEEK_END), EINVAL);
    FAILS(ime_native_lseek(fd, LLONG_MAX, SEEK_END), EOVERFLOW);
    CHECK(ime_native_close(fd) == 0);
    fd = ime_native_open(path, O_RDWR, 0);
    CHECK(fd >= 0 && ime_native_pwrite(fd, "longer", 6, LEN) == 6);
    CHECK(ime_native_lseek(fd, 0, SEEK_END) == LEN + 6);
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
    free(data);
    return 0;
}
