/* An LD_PRELOAD library that gives a local file system some of Lustre's behaviour.
 *
 * It reports the metadata targets 0 and 2, and creates volatile files on them. With LOCALFLOCK in
 * the environment, every request for a server's lock succeeds, as on a node whose locks are not
 * shared. Other locks keep working, as they do within such a node. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define GET_TARGET_COUNT _IOR('f', 168, long)
#define VOLATILE_PREFIX ".\x0c\x13\x14\x12:VOLATILE:"

int ioctl(int fd, unsigned long request, ...)
{
    int (*next)(int, unsigned long, ...) = dlsym(RTLD_NEXT, "ioctl");
    va_list list;
    va_start(list, request);
    void *argument = va_arg(list, void *);
    va_end(list);
    if (request != GET_TARGET_COUNT)
        return next(fd, request, argument);
    /* An input of zero asks for the number of data targets. */
    uint32_t *count = argument;
    *count = *count ? 64 : 0;
    return 0;
}

long syscall(long number, ...)
{
    static long (*next)(long, ...);
    if (!next)
        next = dlsym(RTLD_NEXT, "syscall");
    long a[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++)
        a[i] = va_arg(list, long);
    va_end(list);
    const char *name = (const char *)a[1];
    if (number != SYS_openat2 || strncmp(name, VOLATILE_PREFIX, strlen(VOLATILE_PREFIX)) != 0)
        return next(number, a[0], a[1], a[2], a[3], a[4], a[5]);
    long target = strtol(name + strlen(VOLATILE_PREFIX), NULL, 16);
    if (target != 0 && target != 2) {
        errno = ENODEV;
        return -1;
    }
    long fd = next(number, a[0], a[1], a[2], a[3]);
    if (fd >= 0)
        unlinkat((int)a[0], name, 0);
    return fd;
}

static int is_server_lock(int fd)
{
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/.burstbay/lock.");
}

int fcntl(int fd, int command, ...)
{
    int (*next)(int, int, ...) = dlsym(RTLD_NEXT, "fcntl");
    va_list list;
    va_start(list, command);
    void *argument = va_arg(list, void *);
    va_end(list);
    if (command == F_OFD_SETLK && getenv("LOCALFLOCK") && is_server_lock(fd))
        return 0;
    return next(fd, command, argument);
}
