/*
 * Checks the C library's file functions in the new directory argv[1].
 *
 * argv[2] is "kernel" without the preload library, which shows that the expectations are Linux's.
 * With the library it is "mounted" or "unmounted".
 */
#include <aio.h>
#include <dirent.h>
#include <glob.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <sys/xattr.h>

#include "check.h"

static const char *top;
static int is_kernel, is_unmounted;

static int create(const char *name, const char *text)
{
    int fd = open(name, O_RDWR | O_CREAT | O_TRUNC, 0666);
    CHECK(fd >= 0 && write(fd, text, strlen(text)) == (ssize_t)strlen(text));
    return fd;
}

static int contains(const char *name, const char *text)
{
    char found[256];
    int fd = open(name, O_RDONLY);
    ssize_t len = read(fd, found, sizeof found);
    CHECK(close(fd) == 0);
    return len == (ssize_t)strlen(text) && memcmp(found, text, len) == 0;
}

static void await(pid_t child)
{
    int status;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

static void transfers(void)
{
    char a[4], b[4];
    struct iovec both[] = {{a, 4}, {b, 4}};
    struct stat status;
    int lowest = dup(0);
    CHECK(close(lowest) == 0);
    int fd = create("data", "0123456789"), copy = dup(fd);
    CHECK(fd == lowest && lseek(copy, 0, SEEK_CUR) == 10 && lseek(fd, -9, SEEK_END) == 1);
    CHECK(readv(copy, both, 2) == 8 && !memcmp(a, "1234", 4) && !memcmp(b, "5678", 4));
    CHECK(read(fd, a, 4) == 1 && read(fd, a, 4) == 0 && pwritev(fd, both + 1, 1, 10) == 4);
    CHECK(ftruncate(fd, 12) == 0 && fcntl(copy, F_SETFL, O_APPEND) == 0);
    CHECK((fcntl(fd, F_GETFL) & (O_ACCMODE | O_APPEND)) == (O_RDWR | O_APPEND));
    CHECK(lseek(fd, 0, SEEK_SET) == 0 && write(fd, "!", 1) == 1 && lseek(fd, 0, SEEK_CUR) == 13);
    CHECK(fcntl(fd, F_SETFL, 0) == 0 && pwrite(fd, "x", 1, 0) == 1 && fsync(fd) == 0);
    CHECK(close(fd) == 0 && fstat(copy, &status) == 0 && status.st_size == 13);
    CHECK(status.st_mode == (S_IFREG | 0640) && contains("data", "x12345678956!"));
    FAILS(lseek(copy, -1, SEEK_SET), EINVAL);
    CHECK(posix_fallocate(copy, 0, 20) == 0 && lseek(copy, 0, SEEK_HOLE) >= 13);
    CHECK(lseek(copy, 0, SEEK_END) == 20 && close(copy) == 0 && truncate("data", 3) == 0);

    fd = open("data", O_RDONLY);
    FAILS(write(fd, "x", 1), EBADF);
    FAILS(ftruncate(fd, 0), EINVAL);
    struct aiocb request = {.aio_fildes = fd, .aio_buf = a, .aio_nbytes = 4, .aio_offset = 1};
    const struct aiocb *requests = &request;
    CHECK(aio_read(&request) == 0 && aio_suspend(&requests, 1, NULL) == 0);
    CHECK(aio_return(&request) == 2 && !memcmp(a, "12", 2));
    CHECK(unlink("data") == 0 && pread(fd, a, 4, 0) == 3 && close(fd) == 0);
}

static void copies(void)
{
    int from = create("from", "abcdef"), to = create("to", ""), ends[2];
    char text[4];
    off_t at = 1;
    CHECK(copy_file_range(from, &at, to, NULL, 2, 0) == 2 && at == 3);
    CHECK(syscall(SYS_copy_file_range, from, &at, to, NULL, 1L, 0) == 1 && at == 4);
    CHECK(lseek(from, 0, SEEK_SET) == 0 && sendfile(to, from, NULL, 99) == 6);
    CHECK(lseek(from, 0, SEEK_CUR) == 6 && contains("to", "bcdabcdef"));
    CHECK(pipe(ends) == 0 && sendfile(ends[1], from, &at, 99) == 2 && read(ends[0], text, 4) == 2);
    FAILS(copy_file_range(ends[0], NULL, to, NULL, 1, 0), EINVAL);
    CHECK(!memcmp(text, "ef", 2) && !close(from) && !close(to) && !close(ends[0]) && !close(ends[1]));
}

static void streams(void)
{
    char line[32], name[] = "tempXXXXXX";
    FILE *file = fopen("text", "w+");
    CHECK(file && fprintf(file, "%d\nlast", 42) == 7 && fseek(file, 0, SEEK_SET) == 0);
    CHECK(fgets(line, sizeof line, file) && !strcmp(line, "42\n") && ftell(file) == 3);
    CHECK(freopen("text", "a", file) == file && ftell(file) == 7 && fputs("!", file) >= 0);
    CHECK(freopen(NULL, "r", file) == file && fgetc(file) == '4' && fclose(file) == 0);
    CHECK(contains("text", "42\nlast!") && !fopen("text", "wx") && errno == EEXIST);
    CHECK((file = fopen("text", "rm")) && fread(line, 1, 32, file) == 8 && feof(file));
    CHECK(!fdopen(fileno(file), "w") && errno == EINVAL && fclose(file) == 0);
    CHECK((file = fdopen(mkstemp(name), "w")) && fputs("t", file) >= 0 && fclose(file) == 0);
    CHECK(contains(name, "t") && remove(name) == 0);
}

static void names(void)
{
    char text[PATH_MAX], expected[PATH_MAX];
    struct stat status;
    struct statvfs space;
    struct timespec times[] = {{1, 2}, {3, 4}};
    CHECK(mkdir("d", 0777) == 0 && close(create("d/f", "f")) == 0 && symlink("d/f", "l") == 0);
    int directory = open("d", O_RDONLY);
    CHECK(linkat(directory, "f", directory, "g", 0) == 0 && symlinkat("../l", directory, "up") == 0);
    CHECK(fstatat(directory, "up", &status, 0) == 0 && status.st_nlink == 2);
    CHECK(lstat("l", &status) == 0 && S_ISLNK(status.st_mode) && readlink("l", text, 2) == 2);
    CHECK(snprintf(expected, PATH_MAX, "%s/d/f", top) < PATH_MAX && symlink(expected, "absolute") == 0);
    CHECK(contains("absolute", "f") && realpath("d/../d/up", text) && !strcmp(text, expected));
    CHECK(symlink("/dev/null", "outside") == 0 && contains("outside", ""));
    CHECK(chmod("l", 0600) == 0 && utimensat(directory, "up", times, 0) == 0 && stat("d/g", &status) == 0);
    CHECK((status.st_mode & 0777) == 0600 && status.st_mtim.tv_sec == 3 && status.st_mtim.tv_nsec == 4);
    CHECK(setxattr("l", "user.a", "b", 1, 0) == 0 && getxattr("d/f", "user.a", text, 9) == 1);
    CHECK(access("d/f", R_OK) == 0 && statvfs(".", &space) == 0 && space.f_blocks > 0);
    FAILS(open("l", O_RDONLY | O_NOFOLLOW), ELOOP);
    FAILS(open("d", O_WRONLY), EISDIR);
    FAILS(read(directory, text, 1), EISDIR);
    FAILS(stat("d/f/", &status), ENOTDIR);
    FAILS(stat("absent/../d", &status), ENOENT);
    FAILS(rmdir("d"), ENOTEMPTY);
    FAILS(rmdir("d/."), EINVAL);
    FAILS(rmdir("d/.."), ENOTEMPTY);
    FAILS(open("d", O_RDONLY | O_TRUNC), EISDIR);
    FAILS(syscall(SYS_renameat2, directory, "f", AT_FDCWD, "l", RENAME_NOREPLACE), EEXIST);
    FAILS(rename("d/f", "/proc/f"), EXDEV);
    CHECK(rename("d", "e") == 0 && unlinkat(directory, "g", 0) == 0 && fsync(directory) == 0);

    DIR *listing = fdopendir(directory);
    struct dirent **entries;
    glob_t found;
    for (int pass = 0; pass < 2; pass++, rewinddir(listing)) {
        int count = 0;
        while (readdir(listing))
            count++;
        CHECK(count == 4);
    }
    CHECK(closedir(listing) == 0 && scandir("e", &entries, NULL, alphasort) == 4);
    CHECK(!strcmp(entries[3]->d_name, "up") && entries[3]->d_type == DT_LNK);
    CHECK(glob("e/u*", 0, NULL, &found) == 0 && found.gl_pathc == 1 && !strcmp(found.gl_pathv[0], "e/up"));
    CHECK(chdir("e") == 0 && contains("f", "f") && chdir("..") == 0);
    CHECK(getcwd(text, PATH_MAX) && !strcmp(text, top) && mkfifo("fifo", 0600) == 0);
    if (is_unmounted)
        FAILS(open("fifo", O_RDWR), EOPNOTSUPP);
    else
        CHECK(close(open("fifo", O_RDWR)) == 0);
}

static void mappings(void)
{
    int fd = create("mapped", "abc"), reader = open("mapped", O_RDONLY);
    char *private = mmap(NULL, 3, PROT_READ | PROT_WRITE, MAP_PRIVATE, reader, 0);
    CHECK(private != MAP_FAILED && !memcmp(private, "abc\0", 4));
    private[0] = 'p';
    FAILS(mmap(NULL, 3, PROT_WRITE, MAP_SHARED, reader, 0), EACCES);
    char *shared = mmap(NULL, 1 << 20, PROT_READ, MAP_SHARED, fd, 0);
    CHECK(shared != MAP_FAILED && shared[0] == 'a' && pwrite(fd, "XY", 2, 2) == 2);
    CHECK(!memcmp(shared, "abXY", 4) && ftruncate(fd, 3) == 0 && !memcmp(shared, "abX\0", 4));
    char *writable = mmap(NULL, 3, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (is_unmounted) {
        CHECK(writable == MAP_FAILED && errno == ENODEV);
        FAILS(mprotect(shared, 3, PROT_WRITE), EACCES);
    } else {
        char first;
        writable[0] = 'w';
        CHECK(pread(fd, &first, 1, 0) == 1 && first == 'w' && munmap(writable, 3) == 0);
    }
    CHECK(close(fd) == 0 && close(reader) == 0 && contains("mapped", is_unmounted ? "abX" : "wbX"));
}

static void ignore(int signal)
{
    (void)signal;
}

static void locks(void)
{
    int fd = create("locked", ""), ready[2];
    struct flock range = {.l_type = F_WRLCK, .l_start = 5, .l_len = 5};
    CHECK(fcntl(fd, F_SETLK, &range) == 0 && flock(fd, LOCK_EX) == 0 && pipe(ready) == 0);
    pid_t child = fork();
    if (child == 0) {
        struct flock all = {.l_type = F_RDLCK};
        struct sigaction action = {.sa_handler = ignore};
        struct itimerval often = {{0, 100000}, {0, 100000}}, never = {{0, 0}, {0, 0}};
        int own = open("locked", O_RDWR);
        char byte;
        FAILS(flock(own, LOCK_SH | LOCK_NB), EWOULDBLOCK);
        CHECK(fcntl(own, F_GETLK, &all) == 0 && all.l_type == F_WRLCK && all.l_start == 5 && all.l_len == 5);
        CHECK(lockf(own, F_TLOCK, 5) == 0);
        CHECK(sigaction(SIGALRM, &action, NULL) == 0 && setitimer(ITIMER_REAL, &often, NULL) == 0);
        FAILS(fcntl(own, F_SETLKW, &range), EINTR);
        CHECK(setitimer(ITIMER_REAL, &never, NULL) == 0 && write(ready[1], "", 1) == 1);
        CHECK(fcntl(own, F_SETLKW, &range) == 0 && read(own, &byte, 1) == 1 && byte == 'p');
        _exit(0);
    }
    char byte;
    CHECK(close(ready[1]) == 0 && read(ready[0], &byte, 1) == 1 && write(fd, "p", 1) == 1);
    CHECK(close(dup(fd)) == 0);
    await(child);
    /* The child's locks ended with it. */
    CHECK(lseek(fd, 0, SEEK_SET) == 0 && lockf(fd, F_TLOCK, 0) == 0 && close(fd) == 0);
}

static void *append_lines(void *fd)
{
    for (int line = 0; line < 200; line++)
        CHECK(write((int)(long)fd, "line\n", 5) == 5);
    return NULL;
}

static void processes(void)
{
    int fd = create("shared", "1");
    pid_t child = fork();
    if (child == 0)
        _exit(write(fd, "2", 1) != 1);
    await(child);
    if ((child = fork()) == 0) {
        CHECK(dup2(fd, 1) == 1 && write(1, "3", 1) == 1 && close(create("name", "4")) == 0);
        execl("/bin/sh", "sh", "-c", "cat name; printf 5", NULL);
        _exit(1);
    }
    await(child);
    posix_spawn_file_actions_t actions;
    char *arguments[] = {"printf", "7", NULL};
    CHECK(write(fd, "6", 1) == 1 && rename("shared", "renamed") == 0);
    CHECK(!posix_spawn_file_actions_init(&actions) && !posix_spawn_file_actions_adddup2(&actions, fd, 1));
    CHECK(posix_spawnp(&child, "printf", &actions, NULL, arguments, environ) == 0);
    await(child);
    CHECK(contains("renamed", "1234567") && lseek(fd, 0, SEEK_CUR) == 7);
    if ((child = fork()) == 0)
        exit(fputs("unclosed", fopen("exit", "w")) < 0);
    await(child);
    CHECK(contains("exit", "unclosed"));

    pthread_t thread;
    struct stat status;
    CHECK(pthread_create(&thread, NULL, append_lines, (void *)(long)fd) == 0);
    if ((child = fork()) == 0)
        _exit(append_lines((void *)(long)fd) != NULL);
    append_lines((void *)(long)fd);
    await(child);
    CHECK(pthread_join(thread, NULL) == 0 && close(fd) == 0 && stat("renamed", &status) == 0);
    static char all[4000];
    CHECK(status.st_size == 3007 && read(open("renamed", O_RDONLY), all, 4000) == 3007 && strlen(all) == 3007);
}

/* Calls that bypass the library must not see or cause wrong bytes. */
static void bypasses(void)
{
    char byte;
    int fd = create("bypassed", "b");
    if (!is_kernel) {
        FAILS(syscall(SYS_pread64, fd, &byte, 1, 0), EBADF);
        FAILS(syscall(SYS_write, fd, "x", 1), EPERM);
    }
    CHECK(syscall(SYS_dup3, open("/dev/zero", O_RDONLY), fd, 0) == fd);
    CHECK(pread(fd, &byte, 1, 0) == 1 && byte == 0 && close(fd) == 0);
    /* A daemon closes all descriptors but one. */
    fd = create("kept", "k");
    for (int other = 3; other < 2048; other++)
        if (other != fd)
            close(other);
    CHECK(write(fd, "2", 1) == 1 && close(fd) == 0 && contains("kept", "k2") && contains("bypassed", "b"));
}

int main(int argc, char **argv)
{
    CHECK(argc == 3);
    top = argv[1];
    is_kernel = !strcmp(argv[2], "kernel");
    is_unmounted = !strcmp(argv[2], "unmounted");
    umask(027);
    CHECK(mkdir(top, 0777) == 0 && chdir(top) == 0);
    transfers();
    copies();
    streams();
    names();
    mappings();
    locks();
    processes();
    bypasses();
    puts("done");
    return 0;
}
