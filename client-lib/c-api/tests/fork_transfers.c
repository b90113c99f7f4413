/* Forks while payload is in flight. Parent, child and grandchild all keep transferring.
 *
 * Usage: fork_transfers DIRECTORY */
#include <sys/wait.h>

#include "check.h"

enum { FILE_BYTES = 2 << 20 };
static unsigned char data[FILE_BYTES];

static const char *file(const char *dir, unsigned number)
{
    char name[30];
    snprintf(name, sizeof name, "file%u", number);
    return name_in(dir, name);
}

/* Returns the open file; its last blocks may still be in flight. */
static int start_writing(const char *dir, unsigned number)
{
    int fd = ime_native_open(file(dir, number), O_WRONLY | O_CREAT, 0600);
    fill(data, FILE_BYTES, number);
    CHECK(fd >= 0 && ime_native_write(fd, (const char *)data, FILE_BYTES) == FILE_BYTES);
    return fd;
}

static void verify(const char *dir, unsigned number)
{
    int fd = ime_native_open(file(dir, number), O_RDONLY, 0);
    memset(data, 0, FILE_BYTES);
    CHECK(fd >= 0 && ime_native_read(fd, (char *)data, FILE_BYTES) == FILE_BYTES);
    CHECK(differs(data, FILE_BYTES, number) == FILE_BYTES && ime_native_close(fd) == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc == 2);
    const char *dir = argv[1];
    ime_native_init();
    unsigned generation = 0;
    int fd = start_writing(dir, generation);
    pid_t child = 0;
    while (generation < 2 && (child = fork()) == 0)
        fd = start_writing(dir, ++generation);
    CHECK(child >= 0 && ime_native_close(fd) == 0);
    if (child > 0) {
        int status;
        CHECK(waitpid(child, &status, 0) == child && WIFEXITED(status) && !WEXITSTATUS(status));
        /* The child's exit has left this process's connections alone. */
        verify(dir, generation + 1);
    }
    CHECK(ime_native_finalize() == 0);
    return 0;
}
