/* A thread is cancelled in its transfers, and the main thread exits before the process does. */
#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <unistd.h>

static int fd;

static void *repeat(void *unused)
{
    char byte;
    while (pwrite(fd, "x", 1, 0) == 1 && pread(fd, &byte, 1, 0) == 1)
        ;
    return unused;
}

static void *finish(void *main_thread)
{
    assert(pthread_join(*(pthread_t *)main_thread, NULL) == 0);
    usleep(100000);
    assert(pwrite(fd, "last", 4, 0) == 4);
    return NULL;
}

int main(int count, char **words)
{
    static pthread_t main_thread, other;
    fd = open(words[count - 1], O_RDWR | O_CREAT | O_TRUNC, 0600);
    assert(write(fd, "x", 1) == 1 && pthread_create(&other, NULL, repeat, NULL) == 0);
    assert(pthread_cancel(other) == 0 && pthread_join(other, NULL) == 0);
    main_thread = pthread_self();
    assert(pthread_create(&other, NULL, finish, &main_thread) == 0);
    pthread_exit(NULL);
}
