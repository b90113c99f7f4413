/* Many threads call init and do I/O, while some of them call finalize.
 *
 * Usage: threads DIRECTORY THREADS ROUNDS */
#include <pthread.h>

#include "check.h"

static const char *dir;
static int rounds, shared;

static void *work(void *argument)
{
    int number = (int)(intptr_t)argument;
    unsigned char out[20000], back[20000];
    char name[40], other[40];
    ime_native_init();
    for (int round = 0; round < rounds; round++) {
        size_t len = 1 + (size_t)(number * 7919 + round * 104729) % sizeof out;
        snprintf(name, sizeof name, "t%d.%d", number, round);
        fill(out, len, (unsigned)(number + round));
        int fd = ime_native_open(name_in(dir, name), O_RDWR | O_CREAT, 0600);
        CHECK(fd >= 0 && ime_native_write(fd, (char *)out, len) == (ssize_t)len);
        CHECK(ime_native_pread(fd, (char *)back, sizeof back, 0) == (ssize_t)len);
        CHECK(memcmp(out, back, len) == 0);
        CHECK(ime_native_pwrite(shared, (char *)out, 100, (number * rounds + round) * 100) == 100);
        if (round % 3 == 0)
            CHECK(ime_native_fsync(fd) == 0);
        struct stat st;
        CHECK(ime_native_close(fd) == 0);
        CHECK(ime_native_stat(name_in(dir, name), &st) == 0 && st.st_size == (off_t)len);
        if (round % 2 == 0)
            CHECK(ime_native_unlink(name_in(dir, name)) == 0);
        snprintf(other, sizeof other, "no.%d", number);
        FAILS(ime_native_open(name_in(dir, other), O_RDONLY, 0), ENOENT);
        if (round % 5 == number % 5)
            CHECK(ime_native_finalize() == 0);
    }
    return NULL;
}

/* With no file open, finalize ends the session. It must not break other threads' calls. */
static void *name(void *argument)
{
    int number = (int)(intptr_t)argument;
    char own[40];
    struct statvfs space;
    struct stat st;
    snprintf(own, sizeof own, "named.%d", number);
    const char *path = name_in(dir, own);
    for (int round = 0; round < rounds; round++) {
        CHECK(ime_native_mkdir(path, 0700) == 0 && ime_native_stat(path, &st) == 0);
        CHECK(S_ISDIR(st.st_mode) && ime_native_statvfs(path, &space) == 0);
        CHECK(ime_native_rmdir(path) == 0 && ime_native_mknod(path, S_IFREG | 0600, 0) == 0);
        CHECK(ime_native_access(path, R_OK) == 0 && ime_native_unlink(path) == 0);
        if (round % 3 == number % 3)
            CHECK(ime_native_finalize() == 0);
    }
    return NULL;
}

static void run(void *(*what)(void *), int count)
{
    pthread_t threads[64];
    for (int i = 0; i < count; i++)
        CHECK(pthread_create(&threads[i], NULL, what, (void *)(intptr_t)i) == 0);
    for (int i = 0; i < count; i++)
        CHECK(pthread_join(threads[i], NULL) == 0);
}

int main(int argc, char **argv)
{
    unsigned char want[100], back[100];
    CHECK(argc == 4);
    dir = argv[1];
    int count = atoi(argv[2]);
    rounds = atoi(argv[3]);
    CHECK(count <= 64);
    ime_native_init();
    shared = ime_native_open(name_in(dir, "shared"), O_RDWR | O_CREAT, 0600);
    CHECK(shared >= 0);
    run(work, count);
    for (int i = 0; i < count * rounds; i++) {
        int number = i / rounds, round = i % rounds;
        size_t len = 1 + (size_t)(number * 7919 + round * 104729) % 20000;
        fill(want, sizeof want, (unsigned)(number + round));
        CHECK(ime_native_pread(shared, (char *)back, 100, i * 100) == 100);
        CHECK(memcmp(want, back, len < 100 ? len : 100) == 0);
    }
    CHECK(ime_native_close(shared) == 0 && ime_native_finalize() == 0);
    run(name, count);
    CHECK(ime_native_finalize() == 0);
    return 0;
}
