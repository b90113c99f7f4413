/* Preloaded into bbfs, this hides the FUSE capabilities that Linux 6.6 and later offer. */
#include <linux/fuse.h>
#include <stdint.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

/* The second word of capabilities follows four words in the body of FUSE_INIT. */
#define FLAGS2_AT (sizeof(struct fuse_in_header) + 4 * sizeof(uint32_t))

ssize_t read(int fd, void *buffer, size_t size) {
    ssize_t got = syscall(SYS_read, fd, buffer, size);
    struct fuse_in_header header;
    if (got < (ssize_t)(FLAGS2_AT + sizeof(uint32_t))) return got;
    memcpy(&header, buffer, sizeof header);
    if (header.len == got && header.opcode == FUSE_INIT && header.nodeid == 0)
        memset((char *)buffer + FLAGS2_AT, 0, sizeof(uint32_t));
    return got;
}
