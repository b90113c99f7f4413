/* Makes the same calls on ordinary paths and descriptors through libc or through the library, and
 * prints every result. The two outputs must be equal.
 *
 * Usage: passthrough libc|library EMPTY-DIRECTORY BUFFER-MOUNT */
#include <sys/mman.h>

#include "check.h"

#define COUNT(array) (sizeof(array) / sizeof *(array))
#define EACH(i, array) for (size_t i = 0; i < COUNT(array); i++)
/* An errno that no call sets. */
#define UNTOUCHED 4321

static bool library;
static char subject[100];
static long result;

/* The pointer hides invalid arguments from the compiler's checks and from _FORTIFY_SOURCE. */
#define CALL(name, ...)                                                    \
    do {                                                                   \
        __typeof__(ime_native_##name) *volatile function =                 \
            library ? ime_native_##name : (__typeof__(function))(void *)name; \
        errno = UNTOUCHED;                                                 \
        result = function(__VA_ARGS__);                                    \
        report(#name "(" #__VA_ARGS__ ")");                                \
    } while (0)

static void report(const char *call)
{
    printf("%s: %s = %ld, errno %d\n", subject, call, result, errno);
}

static int open_fixed(const char *path, int flags, mode_t mode)
{
    return open(path, flags, mode);
}
#define ime_native_open_fixed ime_native_open

static void calls_on_path(const char *path)
{
    const int flags[] = {O_RDONLY, O_WRONLY | O_TRUNC, O_ACCMODE, O_PATH | O_CLOEXEC, O_DIRECTORY,
                         O_NOFOLLOW, O_TMPFILE, O_RDWR | O_CREAT | O_EXCL, O_CREAT | O_APPEND, -1};
    const int modes[] = {F_OK, R_OK | W_OK, X_OK, 8, -1};
    struct stat st;
    struct statvfs space;
    snprintf(subject, sizeof subject, "%s", path ? path : "null");
    EACH(i, modes)
        CALL(access, path, modes[i]);
    CALL(stat, path, NULL);
    CALL(stat, path, &st);
    if (result == 0)
        printf("mode %o, size %ld\n", st.st_mode, S_ISREG(st.st_mode) ? st.st_size : 0);
    CALL(statvfs, path, &space);
    if (result == 0)
        printf("%lu %lu %lx %lx %lu\n", space.f_bsize, space.f_frsize, space.f_fsid, space.f_flag,
               space.f_namemax);
    EACH(i, flags) {
        CALL(open_fixed, path, flags[i], 0170666);
        if (result >= 0) {
            printf("flags %x %x\n", fcntl((int)result, F_GETFL), fcntl((int)result, F_GETFD));
            close((int)result);
        }
    }
    CALL(mkdir, path, 0777);
    CALL(rmdir, path);
    CALL(unlink, path);
    CALL(mknod, path, S_IFMT, 0);
    CALL(mknod, path, S_IFDIR, 0);
    CALL(mknod, path, S_IFREG | 0600, (dev_t)1 << 40);
    CALL(mknod, path, S_IFIFO | 0600, 0);
    CALL(unlink, path);
}

static ssize_t aio_bytes;

static void complete(struct ime_aiocb *block, int error, ssize_t bytes)
{
    CHECK(block && error == 0);
    aio_bytes = bytes;
}

static void vectored_calls(int fd, const struct iovec *iov, int count, off_t offset)
{
    struct ime_aiocb block = {
        .fd = fd, .iovcnt = count, .iov = iov, .file_offset = offset, .complete_cb = complete};
    CALL(pwritev, fd, iov, count, offset);
    CALL(preadv, fd, iov, count, offset);
    errno = UNTOUCHED;
    if (library)
        result = ime_native_aio_read(&block) ? -1 : aio_bytes;
    else
        result = preadv(fd, iov, count, offset);
    report("aio_read");
}

static void calls_on_descriptor(int fd)
{
    static char data[8] = "1234567";
    const off_t offsets[] = {0, 3, 100, -1, LLONG_MAX};
    const int counts[] = {0, 1, -1, 1025};
    const struct iovec good = {data, 4}, null = {NULL, 4}, huge = {data, SIZE_MAX};
    const struct iovec *vectors[] = {&good, &null, &huge, NULL};
    snprintf(subject, sizeof subject, "descriptor %d", fd);
    CALL(write, fd, data, 7);
    CALL(write, fd, NULL, 0);
    CALL(write, fd, NULL, 1);
    EACH(i, offsets) {
        for (int whence = -1; whence <= SEEK_HOLE + 1; whence++)
            CALL(lseek, fd, offsets[i], whence);
        CALL(pwrite, fd, data, 4, offsets[i]);
        CALL(pread, fd, data, 4, offsets[i]);
        CALL(pread, fd, NULL, 4, offsets[i]);
        EACH(k, counts)
            EACH(n, vectors)
                vectored_calls(fd, vectors[n], counts[k], offsets[i]);
    }
    CALL(lseek, fd, 0, SEEK_SET);
    CALL(read, fd, NULL, 1);
    CALL(read, fd, data, SIZE_MAX);
    CALL(read, fd, data, 4);
    printf("data %02x %02x\n", data[0], data[3]);
    CALL(ftruncate, fd, -1);
    CALL(ftruncate, fd, 2);
    CALL(fsync, fd);
    CALL(dup2, fd, fd);
    CALL(dup2, fd, -1);
    CALL(dup2, fd, INT_MAX);
    CALL(dup2, fd, 90);
    printf("flags %d\n", fcntl(90, F_GETFD));
    CALL(close, 90);
    CALL(close, fd);
    CALL(close, fd);
}

/* These calls act on a link itself, even if it points into the buffer. */
static void calls_on_link(const char *target)
{
    snprintf(subject, sizeof subject, "link into the buffer");
    CHECK(symlink(target, "inward") == 0);
    CALL(open_fixed, "inward", O_RDONLY | O_NOFOLLOW, 0);
    CALL(open_fixed, "inward", O_RDWR | O_CREAT | O_EXCL, 0600);
    CALL(mkdir, "inward", 0700);
    CALL(mknod, "inward", S_IFREG | 0600, 0);
    CALL(rmdir, "inward");
    CALL(unlink, "inward");
    CALL(unlink, "inward");
}

int main(int argc, char **argv)
{
    static char long_name[300], long_path[5000];
    int pipes[2];
    CHECK(argc == 4 && chdir(argv[2]) == 0);
    library = strcmp(argv[1], "library") == 0;
    /* With a buffer file open, the library examines every descriptor. */
    CHECK(ime_native_open(name_in(argv[3], "open"), O_RDWR | O_CREAT, 0600) >= 0);

    memset(long_name, 'n', sizeof long_name - 1);
    memset(long_path, '/', sizeof long_path - 1);
    CHECK(mknod("file", S_IFREG | 0644, 0) == 0 && mkdir("empty", 0755) == 0);
    CHECK(symlink("file", "link") == 0 && symlink("absent", "dangling") == 0);
    CHECK(symlink("loop", "loop") == 0);
    const char *paths[] = {NULL, "", ".", "link", "file/", "file/x", "file", "empty/.", "empty/",
                           "dangling", "loop", "new", "none/x", "none/../x", "ime", "\xff",
                           long_name, long_path};
    EACH(i, paths)
        calls_on_path(paths[i]);
    calls_on_link(name_in(argv[3], "open"));
    calls_on_link(name_in(argv[3], "absent"));

    int sealed = memfd_create("sealed", MFD_ALLOW_SEALING);
    CHECK(ftruncate(sealed, 10) == 0 && pipe2(pipes, O_NONBLOCK) == 0);
    /* 0x10 is F_SEAL_FUTURE_WRITE, which older kernels reject. */
    CHECK(fcntl(sealed, F_ADD_SEALS, F_SEAL_WRITE | 0x10) == 0 || errno == EINVAL);
    CHECK(mknod("data", S_IFREG | 0644, 0) == 0);
    const int fds[] = {-1, AT_FDCWD, 99, open("data", O_RDWR), open("data", O_RDONLY),
                       open("data", O_WRONLY | O_APPEND), open("data", O_PATH), open(".", O_RDONLY),
                       open("/dev/full", O_RDWR), memfd_create("own", 0), sealed, pipes[1], pipes[0]};
    EACH(i, fds)
        calls_on_descriptor(fds[i]);
    return 0;
}
