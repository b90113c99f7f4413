/* Calls the connected library while the process has no free descriptor.
 *
 * Usage: no_descriptors DIRECTORY */
#include <sys/resource.h>

#include "children.h"

int main(int argc, char **argv)
{
    struct stat st;
    struct rlimit limit;
    CHECK(argc == 2);
    const char *dir = argv[1];
    umask(077);
    int fd = create_with(name_in(dir, "open"), "one"), copy = dup(fd), last = -1;
    CHECK(ime_native_fsync(fd) == 0 && getrlimit(RLIMIT_NOFILE, &limit) == 0);
    limit.rlim_cur = 64;
    CHECK(setrlimit(RLIMIT_NOFILE, &limit) == 0);
    for (int next; (next = dup(2)) >= 0;)
        last = next;

    FAILS(ime_native_open(name_in(dir, "open"), O_RDONLY, 0), EMFILE);
    FAILS(ime_native_open(name_in(dir, "new"), O_RDWR | O_CREAT, 0666), EMFILE);
    FAILS(ime_native_mkdir(name_in(dir, "new"), 0777), EMFILE);
    FAILS(ime_native_mknod(name_in(dir, "new"), S_IFREG | 0666, 0), EMFILE);
    FAILS(ime_native_stat(name_in(dir, "new"), &st), ENOENT);

    /* Closing needs no free descriptor, and still finds the duplicate. */
    CHECK(ime_native_close(fd) == 0 && dup(2) == fd);
    CHECK(ime_native_write(copy, "two", 3) == 3 && ime_native_close(copy) == 0);

    CHECK(close(last) == 0 && file_contains(name_in(dir, "open"), "onetwo"));
    fd = ime_native_open(name_in(dir, "new"), O_RDWR | O_CREAT, 0666);
    CHECK(fd >= 0 && ime_native_stat(name_in(dir, "new"), &st) == 0 && (st.st_mode & 0777) == 0600);
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
    return 0;
}
