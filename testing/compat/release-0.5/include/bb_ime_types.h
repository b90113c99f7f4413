/* Definitions shared by ime_native.h and im_client_native2.h.
 *
 * SPDX-License-Identifier: Apache-2.0 OR MIT */
#ifndef BB_IME_TYPES_H
#define BB_IME_TYPES_H

/* Existing programs rely on this header including these. */
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <unistd.h>

/* The API level: 120 added version; 130 statvfs, mkdir and rmdir; 132 mknod and sync. */
#define IME_NATIVE_API_VERSION 132

/* The path prefix. It is followed by an absolute path on the backing file system, or by a path
 * relative to its mount point. */
#define DEFAULT_IME_FILE_PREFIX "ime://"
#define DEFAULT_IME_FILE_PREFIX_LEN (sizeof(DEFAULT_IME_FILE_PREFIX) - 1)
#define DEFAULT_IME_PREFIX_NO_FWD_SLASH "ime:"
#define IME_FILE_PREFIX_LEN_NO_FWD_SLASH (sizeof(DEFAULT_IME_PREFIX_NO_FWD_SLASH) - 1)

/* Maximum number of elements in an I/O vector. */
#define IME_IOV_MAX 1024

/* The ratio types of config_ctl. */
#define BB_RATIO_SYNC 0
#define BB_RATIO_PURGE 1

/* Supplies the default second argument of bfs_sync, which is not to block. */
#define BB_IME_FIRST_TWO(fd, blocking, ...) (fd), (blocking)

/* An asynchronous request. */
struct ime_aiocb {
    int fd;
    int iovcnt;
    uint32_t flags; /* ignored */
    const struct iovec *iov;
    off_t file_offset;
    /* Called exactly once, from any thread, possibly before the submitting call has returned.
     * err is 0 or an errno, and bytes is valid if err is 0. The callback may reuse or free the
     * control block. */
    void (*complete_cb)(struct ime_aiocb *aiocb, int err, ssize_t bytes);
    intptr_t user_context; /* for the caller; never read by the library */
};

#endif
