/* Reads the files 0 to COUNT - 1 of a directory to their ends, and exits without finalizing.
 *
 * Usage: read_files DIRECTORY COUNT */
#include "check.h"

int main(int argc, char **argv)
{
    static char data[1 << 20];
    CHECK(argc == 3);
    ime_native_init();
    for (int i = 0; i < atoi(argv[2]); i++) {
        char name[16];
        snprintf(name, sizeof name, "%d", i);
        int fd = ime_native_open(name_in(argv[1], name), O_RDONLY, 0);
        CHECK(fd >= 0);
        ssize_t got;
        while ((got = ime_native_read(fd, data, sizeof data)) > 0)
            ;
        CHECK(got == 0 && ime_native_close(fd) == 0);
    }
    return 0;
}
