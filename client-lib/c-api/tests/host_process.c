/* The library as a guest in a program that manages its own descriptors and waits for its own
 * events.
 *
 * Usage: host_process DIRECTORY SCENARIO
 *        host_process DIRECTORY no-setup|no-enter ERRNO COMMAND... */
#include "check.h"

#include <dirent.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/wait.h>

#define BYTES (600 << 10)
#define NUMBERS_MAX 64
#define IO_URING_SETUP 425
#define IO_URING_ENTER 426
#define IO_URING_REGISTER 427

static const char *directory;
static char data[BYTES], back[BYTES];

static int create(const char *name)
{
    return ime_native_open(name_in(directory, name), O_RDWR | O_CREAT | O_TRUNC, 0600);
}

static void verify(const char *name)
{
    int fd = ime_native_open(name_in(directory, name), O_RDONLY, 0);
    CHECK(fd >= 0 && ime_native_read(fd, back, BYTES) == BYTES);
    CHECK(memcmp(data, back, BYTES) == 0 && ime_native_close(fd) == 0);
}

static void round_trip(const char *name)
{
    int fd = create(name);
    CHECK(fd >= 0 && ime_native_write(fd, data, BYTES) == BYTES && ime_native_close(fd) == 0);
    verify(name);
}

/* Lists the open descriptors from `lowest` on. */
static int list_open(int lowest, int *numbers)
{
    int count = 0;
    DIR *listing = opendir("/proc/self/fd");
    CHECK(listing);
    for (struct dirent *entry; (entry = readdir(listing));) {
        int fd = atoi(entry->d_name);
        if (entry->d_name[0] != '.' && fd >= lowest && fd != dirfd(listing)) {
            CHECK(count < NUMBERS_MAX);
            numbers[count++] = fd;
        }
    }
    closedir(listing);
    return count;
}

static void close_from(int lowest)
{
    int numbers[NUMBERS_MAX];
    for (int i = list_open(lowest, numbers); i > 0; i--)
        close(numbers[i - 1]);
}

static void set_limit(rlim_t soft)
{
    struct rlimit limit;
    CHECK(getrlimit(RLIMIT_NOFILE, &limit) == 0);
    limit.rlim_cur = soft < limit.rlim_max ? soft : limit.rlim_max;
    CHECK(setrlimit(RLIMIT_NOFILE, &limit) == 0);
}

static void in_child(void (*run)(int), int argument)
{
    int status;
    pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        run(argument);
        _exit(0);
    }
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

/* Without standard input and output, the library still leaves the lower half to the program. */
static void high_numbers(int limit)
{
    int numbers[NUMBERS_MAX];
    close(0);
    close(1);
    set_limit(limit);
    round_trip("high");
    int count = list_open(0, numbers);
    CHECK(count > 3 && numbers[0] == 2 && numbers[1] >= (limit < 1024 ? limit : 1024) / 2);
    CHECK(ime_native_finalize() == 0);
}

/* Puts a socket with unread data at every number that the library holds. */
static void replaced(int has_buffered_data)
{
    int numbers[NUMBERS_MAX], pair[2];
    char text[8];
    round_trip("before");
    int count = list_open(3, numbers);
    int fd = has_buffered_data ? create("buffered") : -1;
    CHECK(!has_buffered_data || ime_native_write(fd, data, BYTES) == BYTES);
    CHECK(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pair) == 0);
    CHECK(write(pair[1], "mine", 4) == 4);
    for (int i = 0; i < count; i++)
        CHECK(dup2(pair[0], numbers[i]) == numbers[i]);
    if (has_buffered_data && strcmp(getenv("BB_IO_DRIVER"), "io_uring") == 0) {
        FAILS(ime_native_close(fd), EIO);
    } else if (has_buffered_data) {
        CHECK(ime_native_close(fd) == 0);
        verify("buffered");
    }
    round_trip("after");
    CHECK(ime_native_finalize() == 0);
    for (int i = 0; i < count; i++)
        CHECK(fcntl(numbers[i], F_GETFD) == 0);
    CHECK(read(pair[0], text, sizeof text) == 4);
    FAILS(read(pair[1], text, sizeof text), EAGAIN);
    CHECK(write(pair[0], "x", 1) == 1);
}

/* Closes all descriptors. A lost io_uring makes finalize fail, because it cannot write back. */
static void closed(int finalizes_first)
{
    round_trip("before");
    close_from(3);
    if (finalizes_first)
        CHECK(ime_native_finalize() == 0 || errno == ESHUTDOWN);
    round_trip("after");
    CHECK(ime_native_finalize() == 0);
}

/* Each limit either suffices or gives EMFILE. A wait for a timeout ends with the alarm. */
static void limited(int limit)
{
    alarm(20);
    ime_native_init();
    set_limit(limit);
    int fd = create("limited");
    if (fd < 0 || ime_native_write(fd, data, BYTES) != BYTES || ime_native_fsync(fd) != 0)
        CHECK(errno == EMFILE && limit < 16);
    else
        CHECK(limit > 5);
    set_limit(1024);
    /* This may repeat the error. Without it, the next child would wait as after a crash. */
    if (fd >= 0)
        ime_native_close(fd);
    round_trip("unlimited");
}

/* Replies to background writes arrive, and the driver is torn down, while this thread waits. */
static void waits_undisturbed(void)
{
    struct epoll_event event;
    int epoll = epoll_create1(0);
    CHECK(epoll >= 0);
    for (int round = 0; round < 5; round++) {
        int fd = create("events");
        for (int i = 0; i < 8; i++)
            CHECK(fd >= 0 && ime_native_write(fd, data, BYTES) == BYTES);
        CHECK(epoll_wait(epoll, &event, 1, 50) == 0);
        CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
        CHECK(epoll_wait(epoll, &event, 1, 50) == 0);
    }
}

/* Makes the io_uring system calls from `first` on fail with `number`, and runs `command`. */
static void exec_without_io_uring(unsigned first, unsigned number, char **command)
{
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JGE | BPF_K, first, 0, 2),
        BPF_JUMP(BPF_JMP | BPF_JGT | BPF_K, IO_URING_REGISTER, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | number),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof rules / sizeof rules[0], rules};
    CHECK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0);
    CHECK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) == 0);
    CHECK(execv(command[0], command) == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc >= 3);
    const char *scenario = argv[2];
    directory = argv[1];
    fill(data, BYTES, 1);
    close_from(3);
    if (strcmp(scenario, "numbers") == 0) {
        in_child(high_numbers, 64);
        in_child(high_numbers, 1024);
        in_child(high_numbers, INT_MAX);
    } else if (strcmp(scenario, "taken") == 0) {
        for (int variant = 0; variant < 2; variant++) {
            in_child(replaced, variant);
            in_child(closed, variant);
        }
    } else if (strcmp(scenario, "shortage") == 0) {
        for (int limit = 3; limit <= 16; limit++)
            in_child(limited, limit);
    } else if (strcmp(scenario, "events") == 0) {
        waits_undisturbed();
    } else if (strcmp(scenario, "no-setup") == 0 && argc > 4) {
        exec_without_io_uring(IO_URING_SETUP, atoi(argv[3]), argv + 4);
    } else if (strcmp(scenario, "no-enter") == 0 && argc > 4) {
        exec_without_io_uring(IO_URING_ENTER, atoi(argv[3]), argv + 4);
    } else {
        CHECK(strcmp(scenario, "plain") == 0);
        round_trip("plain");
    }
    return 0;
}
