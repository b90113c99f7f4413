/* Makes known calls, and exits without finalize. It writes 3 MiB and 100 bytes, and reads those 100
 * bytes and the file "cold".
 *
 * Usage: accounted DIRECTORY */
#include "check.h"

int main(int argc, char **argv)
{
    static char data[1 << 20];
    struct stat status;
    CHECK(argc == 2);
    int fd = ime_native_open(name_in(argv[1], "large"), O_WRONLY | O_CREAT, 0600);
    for (int i = 0; i < 3; i++)
        CHECK(ime_native_write(fd, data, sizeof data) == sizeof data);
    CHECK(ime_native_close(fd) == 0);
    fd = ime_native_open(name_in(argv[1], "small"), O_RDWR | O_CREAT, 0600);
    CHECK(ime_native_write(fd, data, 100) == 100 && ime_native_fsync(fd) == 0);
    CHECK(ime_native_pread(fd, data, sizeof data, 0) == 100 && ime_native_close(fd) == 0);
    fd = ime_native_open(name_in(argv[1], "cold"), O_RDONLY, 0);
    CHECK(ime_native_read(fd, data, sizeof data) > 0 && ime_native_close(fd) == 0);
    CHECK(ime_native_stat(name_in(argv[1], "small"), &status) == 0);
    CHECK(ime_native_unlink(name_in(argv[1], "small")) == 0);
    return 0;
}
