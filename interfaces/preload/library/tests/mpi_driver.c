/* Stands in for ROMIO's IME driver, which Debian's MPICH lacks. It is built as a library, and
 * runs without a launcher. Like the driver, it reads a write-only file and ignores a failed write. */
#include <ime_native.h>
#include <stdint.h>
#include <sys/wait.h>

#include "check.h"

/* Every MPI library has this function. */
int PMPI_Init(void)
{
    return 0;
}

/* The child has a client of its own. It keeps the file open, and never syncs it. */
static pid_t write_in_child(const char *path, const char *text)
{
    int written[2];
    char byte = 0;
    CHECK(pipe(written) == 0);
    pid_t child = fork();
    if (child == 0) {
        int fd = ime_native_open(path, O_RDWR, 0);
        CHECK(ime_native_pwrite(fd, text, strlen(text), 0) > 0);
        CHECK(write(written[1], &byte, 1) == 1);
        pause();
    }
    close(written[1]);
    CHECK(read(written[0], &byte, 1) == 1);
    return child;
}

int main(int argc, char **argv)
{
    char text[8];
    CHECK(argc == 2);
    ime_native_init();
    int fd = ime_native_open(argv[1], O_CREAT | O_WRONLY, 0644);
    pid_t first = write_in_child(argv[1], "old");
    CHECK(ime_native_pread(fd, text, sizeof text, 0) == 3);
    pid_t second = write_in_child(argv[1], "new");
    CHECK(ime_native_pread(fd, text, 3, 0) == 3 && memcmp(text, "new", 3) == 0);
    CHECK(kill(first, SIGKILL) == 0 && kill(second, SIGKILL) == 0);
    CHECK(wait(NULL) > 0 && wait(NULL) > 0);

    FAILS(ime_native_pwrite(fd, "x", 1, INT64_MAX), EFBIG);
    FAILS(ime_native_fsync(fd), EFBIG);
    FAILS(ime_native_close(fd), EFBIG);
    return ime_native_finalize();
}
