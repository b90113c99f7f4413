/* Checks that a signal that the program blocks stays pending and is not delivered to a library
 * thread.
 *
 * Usage: signals DIRECTORY */
#include <signal.h>
#include <time.h>

#include "check.h"

int main(int argc, char **argv)
{
    const int some[] = {SIGUSR1, SIGTERM, SIGCHLD, SIGALRM, SIGRTMIN};
    sigset_t blocked, now;
    CHECK(argc == 2);
    ime_native_init();
    int fd = ime_native_open(name_in(argv[1], "signals"), O_RDWR | O_CREAT, 0600);
    CHECK(fd >= 0 && ime_native_pwrite(fd, "abcd", 4, 0) == 4);
    /* The library has started its thread by now, and the program's signal mask is unchanged. */
    CHECK(sigprocmask(SIG_BLOCK, NULL, &now) == 0);
    for (int signal = 1; signal < SIGRTMAX; signal++)
        CHECK(sigismember(&now, signal) != 1);
    sigemptyset(&blocked);
    for (size_t i = 0; i < sizeof some / sizeof *some; i++)
        sigaddset(&blocked, some[i]);
    CHECK(sigprocmask(SIG_BLOCK, &blocked, NULL) == 0);
    for (size_t i = 0; i < sizeof some / sizeof *some; i++) {
        struct timespec timeout = {.tv_sec = 10};
        CHECK(kill(getpid(), some[i]) == 0);
        CHECK(ime_native_pwrite(fd, "efgh", 4, 4) == 4 && ime_native_fsync(fd) == 0);
        CHECK(sigtimedwait(&blocked, NULL, &timeout) == some[i]);
    }
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
    return 0;
}
