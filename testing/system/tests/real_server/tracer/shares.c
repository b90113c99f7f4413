/* Programs that print for how many seconds they have waited for files. */
#define _GNU_SOURCE
#include <aio.h>
#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { WORKERS = 16 };

static char block[16 << 20];
static int fd;

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void *write_for_a_second(void *unused)
{
    for (double start = now(); now() < start + 1;)
        assert(pwrite(fd, block, sizeof block, 0) > 0);
    return unused;
}

static void in_threads(void)
{
    pthread_t threads[WORKERS];
    for (int index = 0; index < WORKERS; index++)
        assert(pthread_create(&threads[index], NULL, write_for_a_second, NULL) == 0);
    for (int index = 0; index < WORKERS; index++)
        pthread_join(threads[index], NULL);
}

static void asynchronously(void)
{
    struct aiocb request = {.aio_fildes = fd, .aio_buf = block, .aio_nbytes = sizeof block};
    const struct aiocb *list[] = {NULL, &request};
    for (double start = now(); now() < start + 1;)
        assert(!aio_write(&request) && !aio_suspend(list, 2, NULL) && aio_return(&request) > 0);
}

static void past_the_library(void)
{
    for (int count = 0; count < 6; count++)
        assert(syscall(SYS_write, fd, block, sizeof block) > 0);
}

int main(int count, char **words)
{
    assert(count == 2);
    fd = open("shares.out", O_WRONLY | O_CREAT | O_EXCL, 0600);
    for (int index = 0; index < WORKERS; index++) {
        if (fork() == 0) {
            close(fd);
            return sleep(2);
        }
    }
    double start = now();
    if (strcmp(words[1], "threads") == 0)
        in_threads();
    else if (strcmp(words[1], "aio") == 0)
        asynchronously();
    else if (strcmp(words[1], "raw") == 0)
        past_the_library();
    else
        write_for_a_second(NULL);
    printf("%f\n", now() - start);
    sleep(2);
    while (wait(NULL) > 0) {
    }
    return 0;
}
