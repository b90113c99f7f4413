/* Every kind of write is shortened to the maximum file size, and fails beyond it.
 *
 * Usage: size_limit DIRECTORY */
#include <semaphore.h>

#include "check.h"

static sem_t completed;
static ssize_t aio_result;

static void complete(struct ime_aiocb *block, int error, ssize_t bytes)
{
    (void)block;
    aio_result = error ? -error : bytes;
    sem_post(&completed);
}

/* These return the number of bytes written, or the negated errno. */
static ssize_t with_aio(int fd, off_t offset)
{
    struct iovec iov = {"abcdefgh", 8};
    struct ime_aiocb block = {
        .fd = fd, .iovcnt = 1, .iov = &iov, .file_offset = offset, .complete_cb = complete};
    CHECK(ime_native_aio_write(&block) == 0 && sem_wait(&completed) == 0);
    return aio_result;
}

static ssize_t with_ring(int fd, off_t offset)
{
    struct bb_ring *ring = bb_ring_create(1);
    struct bb_ring_completion end;
    CHECK(ring && bb_ring_write(ring, fd, "abcdefgh", 8, offset, 0) == 0);
    CHECK(bb_ring_wait(ring, &end, 1, 1) == 1);
    bb_ring_destroy(ring);
    return end.result;
}

static ssize_t with_write(int fd, off_t offset)
{
    CHECK(ime_native_lseek(fd, offset, SEEK_SET) == offset);
    ssize_t written = ime_native_write(fd, "abcdefgh", 8);
    return written < 0 ? -errno : written;
}

static off_t size_max(int fd)
{
    off_t fits = 0, exceeds = LLONG_MAX;
    while (fits + 1 < exceeds) {
        off_t size = fits + (exceeds - fits) / 2;
        if (ime_native_ftruncate(fd, size) == 0) {
            fits = size;
        } else {
            CHECK(errno == EFBIG);
            exceeds = size;
        }
    }
    return fits;
}

int main(int argc, char **argv)
{
    ssize_t (*const writes[])(int, off_t) = {with_aio, with_ring, with_write};
    struct stat status;
    char back[8];
    CHECK(argc == 2 && sem_init(&completed, 0, 0) == 0);
    int fd = ime_native_open(name_in(argv[1], "limit"), O_RDWR | O_CREAT, 0600);
    CHECK(fd >= 0);
    off_t limit = size_max(fd);
    for (size_t i = 0; i < sizeof writes / sizeof *writes; i++) {
        CHECK(ime_native_ftruncate(fd, 0) == 0);
        CHECK(writes[i](fd, limit - 3) == 3 && writes[i](fd, limit) == -EFBIG);
        CHECK(fstat(fd, &status) == 0 && status.st_size == limit);
        CHECK(ime_native_fsync(fd) == 0 && ime_native_pread(fd, back, 8, limit - 3) == 3);
        CHECK(memcmp(back, "abc", 3) == 0);
    }
    CHECK(ime_native_close(fd) == 0 && ime_native_unlink(name_in(argv[1], "limit")) == 0);
    CHECK(ime_native_finalize() == 0);
    return 0;
}
