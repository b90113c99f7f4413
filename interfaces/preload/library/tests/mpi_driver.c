/* Stands in for ROMIO's IME driver, which Debian's MPICH lacks. It is built as a library with the
 * name of an MPI library. Like the driver, it reads a write-only file and ignores a failed write. */
#include <ime_native.h>
#include <stdint.h>
#include <sys/wait.h>

#include "check.h"

/* The child has a client of its own. It dies without a chance to send a buffered write. */
static void write_in_child(const char *path, const char *text)
{
    int status;
    if (fork() == 0) {
        int fd = ime_native_open(path, O_RDWR, 0);
        CHECK(ime_native_pwrite(fd, text, strlen(text), 0) > 0);
        raise(SIGKILL);
    }
    CHECK(wait(&status) > 0 && WIFSIGNALED(status));
}

int main(int argc, char **argv)
{
    char text[8];
    CHECK(argc == 2);
    ime_native_init();
    int fd = ime_native_open(argv[1], O_CREAT | O_WRONLY, 0644);
    write_in_child(argv[1], "old");
    CHECK(ime_native_pread(fd, text, sizeof text, 0) == 3);
    write_in_child(argv[1], "new");
    CHECK(ime_native_pread(fd, text, 3, 0) == 3 && memcmp(text, "new", 3) == 0);

    FAILS(ime_native_pwrite(fd, "x", 1, INT64_MAX), EFBIG);
    FAILS(ime_native_fsync(fd), EFBIG);
    FAILS(ime_native_close(fd), EFBIG);
    return ime_native_finalize();
}
