/* A child's inherited descriptor refers to the parent's file, whatever happened to its name.
 *
 * Usage: inherited DIRECTORY */
#include "children.h"

int main(int argc, char **argv)
{
    char back[8];
    CHECK(argc == 2);
    const char *path = name_in(argv[1], "replaced");
    int fd = create_with(path, "old"), reader = ime_native_open(path, O_RDONLY, 0);
    CHECK(reader >= 0 && ime_native_fsync(fd) == 0 && ime_native_unlink(path) == 0);
    IN_CHILD(CHECK(fd_contains(reader, "old")));
    CHECK(ime_native_close(create_with(path, "the new file")) == 0);
    IN_CHILD({
        CHECK(fd_contains(reader, "old") && ime_native_write(fd, "er", 2) == 2);
        FAILS(ime_native_write(reader, "x", 1), EBADF);
        CHECK(ime_native_close(fd) == 0);
        IN_CHILD(CHECK(fd_contains(reader, "older")));
    });
    CHECK(ime_native_fsync(fd) == 0 && fd_contains(fd, "older") && lseek(fd, 0, SEEK_CUR) == 5);
    CHECK(file_contains(path, "the new file"));
    /* An fsync covers the writes through other descriptors, also as a descriptor's first use. */
    IN_CHILD(_exit(ime_native_pwrite(fd, "O", 1, 0) != 1 || ime_native_fsync(reader) != 0));
    CHECK(ime_native_fsync(fd) == 0 && fd_contains(fd, "Older"));
    CHECK(ime_native_close(fd) == 0 && ime_native_close(reader) == 0);

    /* The parent may close and unlink the file, and finalize, before the child's first use. */
    int pipes[2];
    fd = create_with(path, "gone");
    CHECK(ime_native_fsync(fd) == 0 && pipe(pipes) == 0);
    pid_t child = fork();
    if (child == 0) {
        CHECK(close(pipes[1]) == 0 && read(pipes[0], back, 1) == 0);
        CHECK(fd_contains(fd, "gone"));
        exit(0);
    }
    CHECK(ime_native_close(fd) == 0 && ime_native_unlink(path) == 0);
    CHECK(ime_native_close(create_with(path, "another")) == 0);
    CHECK(ime_native_finalize() == 0 && close(pipes[1]) == 0);
    expect_success(child);
    return 0;
}
