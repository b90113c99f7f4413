/* Reads, writes and closes files during exit: in an atexit handler, and then in a destructor.
 * The library's thread-local state is gone by then. Exits with status 0 only if both succeed.
 *
 * Usage: exits DIRECTORY */
#include "check.h"

enum { LEN = 12 << 20, HALF = LEN / 2 };

static const char *dir;
static unsigned char *back;
static int fd, handled;

static void handler(void)
{
    CHECK(ime_native_pread(fd, (char *)back, HALF, HALF) == HALF);
    CHECK(differs(back, HALF, 2) == HALF);
    CHECK(ime_native_pwrite(fd, "late", 4, LEN) == 4 && ime_native_close(fd) == 0);
    CHECK(ime_native_finalize() == 0);
    handled = 1;
}

__attribute__((destructor)) static void destructor(void)
{
    if (!dir)
        return;
    CHECK(handled);
    fd = ime_native_open(name_in(dir, "exits"), O_RDONLY, 0);
    CHECK(fd >= 0 && ime_native_pread(fd, (char *)back, 10, LEN) == 4);
    CHECK(memcmp(back, "late", 4) == 0);
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
    _exit(0);
}

int main(int argc, char **argv)
{
    struct stat st;
    CHECK(argc == 2);
    /* Disable readahead, so that the handler's read is not served from the cache. */
    CHECK(bb_set("disable_ra", "1") == 0);
    back = malloc(LEN);
    fd = ime_native_open(name_in(argv[1], "exits"), O_RDWR | O_CREAT, 0600);
    CHECK(fd >= 0 && fstat(fd, &st) == 0);
    if (st.st_size == 0) {
        fill(back, HALF, 1);
        fill(back + HALF, HALF, 2);
        CHECK(ime_native_pwrite(fd, (char *)back, LEN, 0) == LEN && ime_native_fsync(fd) == 0);
    }
    CHECK(ime_native_pread(fd, (char *)back, HALF, 0) == HALF && differs(back, HALF, 1) == HALF);
    CHECK(atexit(handler) == 0);
    dir = argv[1];
    return 1;
}
