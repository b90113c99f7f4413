/* Processes die in many ways. Each write that has returned must be in the file, the lock must be
 * free, and the status must be the usual one. The program also passes without the library.
 *
 * Usage: dying DIRECTORY [ROUNDS] */
#include <assert.h>
#include <pthread.h>
#include <signal.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>

#include "check.h"

static const char RECORD[8] = "record.\n";
static int fd;
static volatile struct { long records, handled, is_ready; } *shared;

static void record(void)
{
    CHECK(write(fd, RECORD, sizeof RECORD) == sizeof RECORD);
    __sync_fetch_and_add(&shared->records, 1);
}

static void set_action(int number, void (*handler)(int), int flags)
{
    const int all = SA_RESETHAND | SA_SIGINFO | SA_ONSTACK | SA_RESTART;
    struct sigaction action = {.sa_handler = handler, .sa_flags = flags}, old;
    CHECK(sigaction(number, &action, &old) == 0 && old.sa_handler == SIG_DFL && !(old.sa_flags & all));
    CHECK(sigaction(number, NULL, &old) == 0 && old.sa_handler == handler);
    CHECK((old.sa_flags & all) == flags);
}

static void note(int number) { shared->handled = number; record(); }
static void note_and_raise(int number) { note(number); raise(number); }
static void note_and_exit(int number) { note(number); _exit(3); }
static void reset_and_raise(int number)
{
    CHECK(signal(number, SIG_DFL) == reset_and_raise);
    note_and_raise(number);
}

static void in_thread(void (*function)(void))
{
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, (void *(*)(void *))(void *)function, NULL) == 0);
}

static void idle(void) { for (shared->is_ready = 1;;) pause(); }
static void keep_writing(void) { for (shared->is_ready = 1;;) record(); }
static void keep_allocating(void) { for (shared->is_ready = 1;;) free(malloc(5000)); }
static void keep_closing(void) { for (shared->is_ready = 1;; record()) close(dup(fd)); }
static void write_in_thread(void) { in_thread(keep_writing); idle(); }
static void crash(void) { *(volatile int *)8 = 0; }
static void fail_assertion(void) { close(2); assert(fd < 0); }
static void overflow(void)
{
    volatile char frame[500] = {1};
    if (frame[0]) overflow();
    frame[1] = 1;
}
static void overflow_in_thread(void) { in_thread(overflow); idle(); }
static void overflow_with_handler(void) { signal(SIGSEGV, note_and_exit); overflow(); }
static void corrupt_heap(void)
{
    char *volatile block = malloc(5000);
    close(2);
    memset(block, 0xff, 5100);
    free(block);
}
static void break_pipe(void)
{
    int ends[2];
    CHECK(pipe(ends) == 0 && close(ends[0]) == 0 && write(ends[1], "x", 1) == 0);
}
static void abort_with_handler(void) { set_action(SIGABRT, note, 0); abort(); }
static void corrupt_with_handler(void) { set_action(SIGABRT, note, 0); corrupt_heap(); }
static void abort_while_ignored(void) { signal(SIGABRT, SIG_IGN); abort(); }
static void survive_sigabrt(void) { set_action(SIGABRT, note, 0); raise(SIGABRT); record(); exit(4); }
static void crash_with_report(void) { set_action(SIGSEGV, note, SA_RESETHAND); crash(); }
static void handle_once(void) { set_action(SIGTERM, note_and_raise, SA_RESETHAND); keep_writing(); }
static void handle_and_reset(void) { CHECK(signal(SIGINT, reset_and_raise) == SIG_DFL); keep_writing(); }
static void handle_and_exit(void) { set_action(SIGTERM, note_and_exit, SA_RESTART); keep_writing(); }
static void exit_during_malloc(void) { set_action(SIGTERM, note_and_exit, 0); keep_allocating(); }
static void exit_quickly(void) { quick_exit(5); }
static void suspend(void)
{
    sigset_t all, none;
    CHECK(sigfillset(&all) == 0 && sigprocmask(SIG_BLOCK, &all, &none) == 0);
    shared->is_ready = 1;
    sigsuspend(&none);
}

/* `sent` is the signal from the parent, and `handled` the one whose handler must have run. */
#define DEATH(function, sent, handled, status) {#function, function, sent, handled, status}
static const struct death { const char *name; void (*run)(void); int sent, handled, status; } DEATHS[] = {
    DEATH(idle, SIGTERM, 0, SIGTERM),
    DEATH(idle, SIGXCPU, 0, SIGXCPU),
    DEATH(suspend, SIGHUP, 0, SIGHUP),
    DEATH(keep_writing, SIGINT, 0, SIGINT),
    DEATH(keep_allocating, SIGTERM, 0, SIGTERM),
    DEATH(keep_closing, SIGTERM, 0, SIGTERM),
    DEATH(write_in_thread, SIGTERM, 0, SIGTERM),
    DEATH(crash, 0, 0, SIGSEGV),
    DEATH(overflow, 0, 0, SIGSEGV),
    DEATH(overflow_in_thread, 0, 0, SIGSEGV),
    DEATH(overflow_with_handler, 0, 0, SIGSEGV),
    DEATH(crash_with_report, 0, SIGSEGV, SIGSEGV),
    DEATH(break_pipe, 0, 0, SIGPIPE),
    DEATH(fail_assertion, 0, 0, SIGABRT),
    DEATH(corrupt_heap, 0, 0, SIGABRT),
    DEATH(corrupt_with_handler, 0, SIGABRT, SIGABRT),
    DEATH(abort_with_handler, 0, SIGABRT, SIGABRT),
    DEATH(abort_while_ignored, 0, 0, SIGABRT),
    DEATH(survive_sigabrt, 0, SIGABRT, W_EXITCODE(4, 0)),
    DEATH(handle_once, SIGTERM, SIGTERM, SIGTERM),
    DEATH(handle_and_reset, SIGINT, SIGINT, SIGINT),
    DEATH(handle_and_exit, SIGTERM, SIGTERM, W_EXITCODE(3, 0)),
    DEATH(exit_during_malloc, SIGTERM, SIGTERM, W_EXITCODE(3, 0)),
    DEATH(exit_quickly, 0, 0, W_EXITCODE(5, 0)),
};

static void try(const struct death *death)
{
    fprintf(stderr, "%s\n", death->name);
    shared->records = shared->handled = shared->is_ready = 0;
    pid_t child = fork();
    if (child == 0) {
        CHECK((fd = open(death->name, O_WRONLY | O_CREAT | O_TRUNC, 0600)) >= 0);
        CHECK(flock(fd, LOCK_EX) == 0);
        record();
        death->run();
        _exit(99);
    }
    for (int waited = 0; death->sent && !shared->is_ready; waited++) CHECK(waited < 60000 && !usleep(1000));
    int status;
    CHECK(kill(child, death->sent) == 0 && waitpid(child, &status, 0) == child);
    CHECK((status & ~WCOREFLAG) == death->status && shared->handled == death->handled);
    FILE *file = fopen(death->name, "r");
    CHECK(file && flock(fileno(file), LOCK_EX | LOCK_NB) == 0);
    char back[sizeof RECORD];
    for (long count = 0; count < shared->records; count++)
        CHECK(fread(back, sizeof back, 1, file) == 1 && memcmp(back, RECORD, sizeof back) == 0);
    CHECK(fclose(file) == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc >= 2 && mkdir(argv[1], 0700) == 0 && chdir(argv[1]) == 0);
    CHECK(setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0}) == 0);
    CHECK(setrlimit(RLIMIT_STACK, &(struct rlimit){4 << 20, 4 << 20}) == 0);
    /* A shell starts its background jobs with ignored signals. */
    for (int number = 1; number <= SIGTERM; number++) sigaction(number, &(struct sigaction){0}, NULL);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (int round = 0; round < (argc > 2 ? atoi(argv[2]) : 1); round++)
        for (size_t index = 0; index < sizeof DEATHS / sizeof *DEATHS; index++) try(&DEATHS[index]);
    puts("done");
    return 0;
}
