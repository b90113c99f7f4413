/* Mixes libc's calls on descriptors with the library's.
 *
 * Usage: descriptors DIRECTORY */
#include <dirent.h>
#include <semaphore.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/sendfile.h>

#include "children.h"

static const char *dir;

/* Polls for up to 30 s. */
#define EVENTUALLY(condition)                         \
    for (int tries_ = 0; !(condition); usleep(10000)) \
        CHECK(tries_++ < 3000)

static int entries_in(const char *path)
{
    int count = 0;
    DIR *listing = opendir(path);
    CHECK(listing);
    for (struct dirent *entry; (entry = readdir(listing));)
        count += entry->d_name[0] != '.';
    closedir(listing);
    return count;
}

/* After finalize, the library's thread ends only when its last file is closed. */
static void expect_all_files_closed(void)
{
    EVENTUALLY(entries_in("/proc/self/task") == 1);
}

static void bypassing_transfers_fail(void)
{
    char back[8], link[40];
    struct iovec iov = {back, sizeof back};
    struct stat st;
    int sink = memfd_create("sink", 0), pipes[2];
    CHECK(pipe(pipes) == 0 && ime_native_close(create_with(name_in(dir, "bypass"), "hello")) == 0);
    for (int mode = O_RDONLY; mode <= O_RDWR; mode++) {
        int fd = ime_native_open(name_in(dir, "bypass"), mode, 0);
        CHECK(fd >= 0 && fstat(fd, &st) == 0 && st.st_size == 5);
        CHECK((fcntl(fd, F_GETFL) & O_ACCMODE) == O_WRONLY && fcntl(fd, F_GETFD) == FD_CLOEXEC);
        FAILS(read(fd, back, 5), EBADF);
        FAILS(pread(fd, back, 5, 0), EBADF);
        FAILS(readv(fd, &iov, 1), EBADF);
        FAILS(sendfile(sink, fd, NULL, 5), EBADF);
        FAILS(splice(fd, NULL, pipes[1], NULL, 5, 0), EBADF);
        FAILS(copy_file_range(fd, NULL, sink, NULL, 5, 0), EBADF);
        FAILS(write(fd, "lost", 4), EPERM);
        CHECK(mmap(NULL, 5, PROT_READ, MAP_PRIVATE, fd, 0) == MAP_FAILED && errno == EACCES);
        CHECK(mmap(NULL, 5, PROT_WRITE, MAP_SHARED, fd, 0) == MAP_FAILED && errno == EACCES);
        CHECK(fdopen(fd, "r") == NULL && errno == EINVAL);
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        IN_CHILD(CHECK(geteuid() != 0 || setuid(65534) == 0); FAILS(open(link, O_RDONLY), EACCES));
        CHECK(ime_native_close(fd) == 0);
    }
}

static void libc_syncs_and_truncates_the_file(void)
{
    struct stat st;
    const char *path = name_in(dir, "libc");
    for (int round = 0; round < 2; round++) {
        IN_CHILD(int fd = ime_native_open(path, O_RDWR | O_CREAT | O_TRUNC, 0644);
                 CHECK(ime_native_write(fd, "hello", 5) == 5 && ftruncate(fd, 3) == 0);
                 CHECK(ime_native_pwrite(fd, "p", 1, 3) == 1);
                 _exit(round == 0 ? fsync(fd) : fdatasync(fd)));
        CHECK(ime_native_stat(path, &st) == 0 && st.st_size == 4);
        CHECK(ime_native_unlink(path) == 0);
    }
    FAILS(fsync(-1), EBADF);
}

static void file_costs_the_lowest_free_descriptor(void)
{
    int before = entries_in("/proc/self/fd"), lowest = dup(2);
    CHECK(close(lowest) == 0 && create_with(name_in(dir, "cost"), "") == lowest);
    CHECK(entries_in("/proc/self/fd") == before + 1 && ime_native_close(lowest) == 0);
    CHECK(entries_in("/proc/self/fd") == before);
}

static int duplicate(int fd, int how)
{
    switch (how) {
    case 0: return dup(fd);
    case 1: return dup2(fd, 200);
    case 2: return dup3(fd, 201, O_CLOEXEC);
    default: return fcntl(fd, F_DUPFD, 202);
    }
}

static void unseen_duplicate_keeps_the_file_open(void)
{
    for (int round = 0; round < 8; round++) {
        /* The file has no name, so only the original open can keep its data. */
        int fd = create_with(name_in(dir, "unseen"), "one"), copy = duplicate(fd, round / 2);
        CHECK(copy >= 0 && ime_native_unlink(name_in(dir, "unseen")) == 0);
        CHECK(flock(fd, LOCK_EX | LOCK_NB) == 0 && flock(fd, LOCK_UN) == 0);
        CHECK((round % 2 ? close(fd) : ime_native_close(fd)) == 0);
        /* Neither the reuse of the number nor finalize closes the file. */
        CHECK(create_with(name_in(dir, "other"), "") == fd && ime_native_close(fd) == 0);
        CHECK(ime_native_finalize() == 0);
        CHECK(ime_native_write(copy, "two", 3) == 3 && fd_contains(copy, "onetwo"));
        CHECK(ime_native_close(copy) == 0);
        expect_all_files_closed();
    }
}

static void files_are_closed_while_a_child_holds_them(void)
{
    enum { COUNT = 150 };
    int fds[COUNT], pipes[2];
    char byte;
    for (int i = 0; i < COUNT; i++)
        CHECK((fds[i] = ime_native_open(name_in(dir, "bypass"), O_RDONLY, 0)) >= 0);
    CHECK(pipe(pipes) == 0);
    pid_t child = fork();
    if (child == 0)
        exit(close(pipes[1]) || read(pipes[0], &byte, 1) || !fd_contains(fds[0], "hello"));
    CHECK(ime_native_finalize() == 0);
    for (int i = 0; i < COUNT; i++)
        CHECK(ime_native_close(fds[i]) == 0);
    expect_all_files_closed();
    CHECK(close(pipes[0]) == 0 && close(pipes[1]) == 0);
    expect_success(child);
}

static void libc_close_writes_back_and_closes(void)
{
    const char *path = name_in(dir, "abandoned");
    CHECK(close(create_with(path, "kept")) == 0);
    /* This process makes no further call meanwhile. */
    IN_CHILD(EVENTUALLY(file_contains(path, "kept")));
    CHECK(ime_native_finalize() == 0);
    expect_all_files_closed();
}

static int late_fd;

static void write_late(void)
{
    CHECK(ime_native_write(late_fd, " late", 5) == 5);
}

static void exit_writes_back(void)
{
    const char *kept_open = name_in(dir, "open"), *closed = name_in(dir, "closed");
    const char *async = name_in(dir, "async");
    IN_CHILD({
        CHECK(atexit(write_late) == 0);
        late_fd = create_with(kept_open, "early");
        int first = create_with(closed, "closed"), second = create_with(async, "async");
        CHECK(ime_native_async_fd(second, 1) == 0 && ime_native_close(second) == 0);
        CHECK(close(first) == 0);
    });
    CHECK(file_contains(kept_open, "early late") && file_contains(closed, "closed"));
    CHECK(file_contains(async, "async"));
}

static sem_t completed;

static void complete(struct ime_aiocb *block, int error, ssize_t bytes)
{
    CHECK(block && error == 0 && bytes == 1 && sem_post(&completed) == 0);
}

static void append_flag_follows_fcntl(void)
{
    int fd = create_with(name_in(dir, "append"), "abc");
    CHECK(lseek(fd, 0, SEEK_SET) == 0 && fcntl(fd, F_SETFL, O_APPEND) == 0);
    CHECK(ime_native_write(fd, "d", 1) == 1 && lseek(fd, 0, SEEK_CUR) == 4);
    CHECK(fcntl(fd, F_SETFL, 0) == 0 && ime_native_pwrite(fd, "A", 1, 0) == 1);

    struct iovec iov = {"e", 1};
    struct ime_aiocb block = {.fd = fd, .iovcnt = 1, .iov = &iov, .complete_cb = complete};
    CHECK(sem_init(&completed, 0, 0) == 0 && fcntl(fd, F_SETFL, O_APPEND) == 0);
    CHECK(ime_native_aio_write(&block) == 0 && sem_wait(&completed) == 0);
    CHECK(lseek(fd, 0, SEEK_END) == 5);
    CHECK(fcntl(fd, F_SETFL, 0) == 0 && ime_native_pwrite(fd, "B", 1, 1) == 1);

    struct bb_ring *ring = bb_ring_create(1);
    struct bb_ring_completion end;
    CHECK(ring && fcntl(fd, F_SETFL, O_APPEND) == 0 && bb_ring_write(ring, fd, "f", 1, 0, 0) == 0);
    CHECK(bb_ring_wait(ring, &end, 1, 1) == 1 && end.result == 1 && lseek(fd, 0, SEEK_END) == 6);
    bb_ring_destroy(ring);
    CHECK(fd_contains(fd, "ABcdef") && ime_native_close(fd) == 0);

    fd = ime_native_open(name_in(dir, "append"), O_RDWR | O_APPEND | O_NONBLOCK, 0);
    CHECK((fcntl(fd, F_GETFL) & (O_APPEND | O_NONBLOCK)) == (O_APPEND | O_NONBLOCK));
    CHECK(fcntl(fd, F_SETFL, 0) == 0 && ime_native_write(fd, "1", 1) == 1);
    CHECK(fd_contains(fd, "1Bcdef") && ime_native_close(fd) == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc == 2);
    dir = argv[1];
    bypassing_transfers_fail();
    file_costs_the_lowest_free_descriptor();
    libc_syncs_and_truncates_the_file();
    unseen_duplicate_keeps_the_file_open();
    files_are_closed_while_a_child_holds_them();
    libc_close_writes_back_and_closes();
    exit_writes_back();
    append_flag_follows_fcntl();
    CHECK(ime_native_finalize() == 0);
    return 0;
}
