/* Behaviour that the tracer must not change. It exits with 0 with and without the tracer. */
#define _GNU_SOURCE
#include <assert.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <unistd.h>

static int handler_fd;

static void handle(int signal)
{
    (void)signal;
    assert(write(handler_fd, "h", 1) == 1);
}

static void *writer(void *fd)
{
    for (int count = 0; count < 20000; count++)
        assert(write(*(int *)fd, "t", 1) == 1);
    return NULL;
}

static void *reader(void *fd)
{
    char byte;
    while (pread(*(int *)fd, &byte, 1, 0) == 1)
        ;
    return NULL;
}

int main(void)
{
    struct stat found;
    void *volatile invalid = (void *)8;
    int status, fd = open("threads", O_WRONLY | O_CREAT | O_TRUNC, 0600);

    errno = EDOM;
    assert(!dlopen("absent.so", RTLD_NOW));
    errno = EDOM;
    assert(fsync(fd) == 0 && stat(".", &found) == 0 && errno == EDOM && dlerror());
    assert(open(invalid, O_RDONLY) == -1 && errno == EFAULT);
    assert(writev(fd, invalid, 1) == -1 && errno == EFAULT);
    assert(fstatat(AT_FDCWD, invalid, &found, -1) == -1);

    /* One child shares the memory, and the other has run no fork handler. */
    if (vfork() == 0) {
        close(fd);
        _exit(0);
    }
    assert(wait(&status) > 0 && status == 0);
    if (syscall(SYS_clone, SIGCHLD, 0, 0, 0, 0) == 0)
        _exit(fsync(fd));
    assert(wait(&status) > 0 && status == 0 && wait(NULL) == -1);

    handler_fd = open("handler", O_WRONLY | O_CREAT | O_TRUNC, 0600);
    signal(SIGALRM, handle);
    raise(SIGALRM);
    setitimer(ITIMER_REAL, &(struct itimerval){{0, 200}, {0, 200}}, NULL);
    pthread_t threads[4];
    for (int at = 0; at < 4; at++)
        assert(pthread_create(&threads[at], NULL, writer, &fd) == 0);
    for (int at = 0; at < 4; at++)
        assert(pthread_join(threads[at], NULL) == 0);
    signal(SIGALRM, SIG_IGN);

    /* A thread is cancelled inside a traced call. */
    void *result;
    int source = open("threads", O_RDONLY);
    assert(pthread_create(threads, NULL, reader, &source) == 0 && pthread_cancel(threads[0]) == 0);
    assert(pthread_join(threads[0], &result) == 0 && result == PTHREAD_CANCELED);
    return fstat(fd, &found) != 0 || found.st_size != 80000;
}
