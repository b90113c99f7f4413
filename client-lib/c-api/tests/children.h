/* Helpers for tests that use child processes. */
#ifndef CHILDREN_H
#define CHILDREN_H

#include <sys/wait.h>

#include "check.h"

static inline void expect_success(pid_t child)
{
    int status;
    CHECK(child > 0 && waitpid(child, &status, 0) == child);
    CHECK(WIFEXITED(status) && WEXITSTATUS(status) == 0);
}

/* Runs statements in a child, which is a separate client, and waits for its success. */
#define IN_CHILD(...)           \
    do {                        \
        pid_t child_ = fork();  \
        if (child_ == 0) {      \
            alarm(60);          \
            __VA_ARGS__;        \
            exit(0);            \
        }                       \
        expect_success(child_); \
    } while (0)

/* Creates a file and returns its descriptor. The text is not flushed. */
static inline int create_with(const char *path, const char *text)
{
    int fd = ime_native_open(path, O_RDWR | O_CREAT | O_TRUNC, 0600);
    CHECK(fd >= 0 && ime_native_write(fd, text, strlen(text)) == (ssize_t)strlen(text));
    return fd;
}

static inline bool fd_contains(int fd, const char *text)
{
    char back[100];
    ssize_t len = ime_native_pread(fd, back, sizeof back, 0);
    return len == (ssize_t)strlen(text) && memcmp(back, text, strlen(text)) == 0;
}

static inline bool file_contains(const char *path, const char *text)
{
    int fd = ime_native_open(path, O_RDONLY, 0);
    bool equal = fd_contains(fd, text);
    CHECK(ime_native_close(fd) == 0);
    return equal;
}

#endif
