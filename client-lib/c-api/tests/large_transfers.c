/* Large transfers with helper threads, and reads that arrive in the program's memory.
 *
 * Usage: large_transfers DIRECTORY write|read|protected|ring */
#include <glob.h>
#include <signal.h>
#include <stdbool.h>
#include <sys/mman.h>
#include <sys/wait.h>

#include "check.h"

enum { MIB = 1 << 20, PARTS = 16, FILE_BYTES = PARTS * MIB };
static char *data;

static bool has_helper(void)
{
    glob_t tasks;
    bool found = false;
    CHECK(glob("/proc/self/task/*/comm", 0, NULL, &tasks) == 0);
    for (size_t i = 0; i < tasks.gl_pathc; i++) {
        char name[20] = "";
        FILE *file = fopen(tasks.gl_pathv[i], "r");
        found |= file && fgets(name, sizeof name, file) && !strcmp(name, "bb-helper\n");
        CHECK(!file || fclose(file) == 0);
    }
    globfree(&tasks);
    return found;
}

static int write_with_helpers(const char *path)
{
    int fd = ime_native_open(path, O_WRONLY | O_CREAT, 0600);
    CHECK(fd >= 0 && ime_native_pwrite(fd, data, 100, 0) == 100 && ime_native_fsync(fd) == 0);
    CHECK(!has_helper());
    CHECK(ime_native_pwrite(fd, data, 2 * MIB, 0) == 2 * MIB);
    while (!has_helper())
        usleep(1000);
    CHECK(ime_native_pwrite(fd, data, FILE_BYTES, 0) == FILE_BYTES);
    return fd;
}

/* Forks and takes a signal while the helpers have work. */
static void write_files(const char *dir)
{
    fill(data, FILE_BYTES, 1);
    int fd = write_with_helpers(name_in(dir, "file")), status, taken;
    pid_t child = fork();
    if (child == 0)
        exit(ime_native_close(write_with_helpers(name_in(dir, "child"))));
    sigset_t blocked;
    CHECK(sigemptyset(&blocked) == 0 && sigaddset(&blocked, SIGUSR1) == 0);
    CHECK(sigprocmask(SIG_BLOCK, &blocked, NULL) == 0 && kill(getpid(), SIGUSR1) == 0);
    CHECK(ime_native_close(fd) == 0 && waitpid(child, &status, 0) == child && status == 0);
    CHECK(sigwait(&blocked, &taken) == 0);
}

static void read_by_ring(int fd)
{
    struct bb_ring *ring = bb_ring_create(PARTS);
    struct iovec whole = {data, FILE_BYTES};
    struct bb_ring_completion done[PARTS];
    CHECK(ring && bb_ring_register(ring, &whole, 1) == 0);
    for (int part = PARTS - 1; part >= 0; part--)
        CHECK(bb_ring_read_registered(ring, fd, 0, (size_t)part * MIB, MIB, part * MIB, 0) == 0);
    CHECK(bb_ring_wait(ring, done, PARTS, PARTS) == PARTS);
    for (int part = 0; part < PARTS; part++)
        CHECK(done[part].result == MIB);
    bb_ring_destroy(ring);
}

/* As a garbage collector or an incremental checkpointer does. */
static void unprotect(int number)
{
    (void)number;
    mprotect(data, FILE_BYTES, PROT_READ | PROT_WRITE);
}

int main(int argc, char **argv)
{
    CHECK(argc == 3);
    data = mmap(NULL, FILE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(data != MAP_FAILED);
    ime_native_init();
    if (!strcmp(argv[2], "write")) {
        write_files(argv[1]);
    } else {
        int fd = ime_native_open(name_in(argv[1], "file"), O_RDONLY, 0);
        if (!strcmp(argv[2], "protected")) {
            signal(SIGSEGV, unprotect);
            CHECK(mprotect(data + MIB + MIB / 2, 65536, PROT_READ) == 0);
        }
        if (!strcmp(argv[2], "ring"))
            read_by_ring(fd);
        else
            CHECK(ime_native_read(fd, data, FILE_BYTES) == FILE_BYTES);
        CHECK(differs(data, FILE_BYTES, 1) == FILE_BYTES && ime_native_close(fd) == 0);
    }
    CHECK(ime_native_finalize() == 0);
    return 0;
}
