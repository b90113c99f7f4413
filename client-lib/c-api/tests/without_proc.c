/* Uses the library in a mount namespace without /proc. Needs root.
 *
 * Usage: without_proc DIRECTORY */
#include "check.h"
#include <sched.h>
#include <sys/mount.h>

int main(int argc, char **argv)
{
    struct stat st;
    char got[5];
    CHECK(argc == 2 && unshare(CLONE_NEWNS) == 0);
    CHECK(mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) == 0);
    CHECK(mount("none", "/proc", "tmpfs", 0, NULL) == 0);
    umask(027);
    int fd = ime_native_open(name_in(argv[1], "file"), O_RDWR | O_CREAT, 0666);
    CHECK(fd >= 0 && dup2(fd, 20) == 20 && ime_native_close(fd) == 0);
    CHECK(ime_native_write(20, "hello", 5) == 5 && ime_native_close(20) == 0);
    CHECK(ime_native_stat(name_in(argv[1], "file"), &st) == 0 && (st.st_mode & 0777) == 0640);
    CHECK(umask(0) == 027);
    fd = ime_native_open(name_in(argv[1], "file"), O_RDONLY, 0);
    CHECK(ime_native_read(fd, got, 5) == 5 && memcmp(got, "hello", 5) == 0);
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
    return 0;
}
