/* Preloaded by `./x bench --instructions` to work around two gaps in Debian's valgrind.
 *
 * - valgrind lacks openat2, which bbd uses to confine paths to the backing file system. It
 *   becomes openat. That is safe because only the benchmark uses the directory.
 * - valgrind assumes that io_uring_enter never blocks, and runs no other thread during the call.
 *   The wait therefore becomes a poll. callgrind.rs excludes its cost from the counts. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/io_uring.h>
#include <linux/openat2.h>
#include <linux/time_types.h>
#include <poll.h>
#include <stdarg.h>
#include <sys/syscall.h>

static long direct(long number, const long *a)
{
    register long a3 __asm__("r10") = a[3], a4 __asm__("r8") = a[4], a5 __asm__("r9") = a[5];
    long result;
    __asm__ volatile("syscall"
                     : "=a"(result)
                     : "a"(number), "D"(a[0]), "S"(a[1]), "d"(a[2]), "r"(a3), "r"(a4), "r"(a5)
                     : "rcx", "r11", "memory");
    if (result < 0 && result > -4096) {
        errno = (int)-result;
        return -1;
    }
    return result;
}

/* Returns the call's timeout in milliseconds, or -1 if it has none. */
static long timeout_ms(const long *a)
{
    const struct io_uring_getevents_arg *extra = (const void *)a[4];
    if (!(a[3] & IORING_ENTER_EXT_ARG) || !extra || !extra->ts)
        return -1;
    const struct __kernel_timespec *time = (const void *)(long)extra->ts;
    return (long)(time->tv_sec * 1000 + (time->tv_nsec + 999999) / 1000000);
}

static long wait_for_ring(const long *a)
{
    /* Completions appear in the ring only after another io_uring_enter, so call it every
     * millisecond. */
    long enter[6] = {a[0], a[1], 0, IORING_ENTER_GETEVENTS, 0, 0};
    long submitted = direct(SYS_io_uring_enter, enter);
    enter[1] = 0;
    struct pollfd ring = {.fd = (int)a[0], .events = POLLIN};
    for (long left = timeout_ms(a); submitted >= 0 && left != 0; left -= left > 0) {
        int news = poll(&ring, 1, 1);
        if (news != 0)
            return news < 0 ? -1 : submitted;
        if (direct(SYS_io_uring_enter, enter) < 0)
            return -1;
    }
    if (submitted == 0)
        errno = ETIME;
    return submitted > 0 ? submitted : -1;
}

long syscall(long number, ...)
{
    long a[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++)
        a[i] = va_arg(list, long);
    va_end(list);
    if (number == SYS_openat2) {
        const struct open_how *how = (const struct open_how *)a[2];
        a[2] = (long)how->flags;
        a[3] = (long)how->mode;
        number = SYS_openat;
    }
    if (number == SYS_io_uring_enter && a[2] > 0 && (a[3] & IORING_ENTER_GETEVENTS))
        return wait_for_ring(a);
    return direct(number, a);
}
