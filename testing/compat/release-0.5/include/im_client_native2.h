/* The native API under its older names, ime_client_native2_*. See ime-native-api(3) and
 * docs/reference/c-api.md.
 *
 * SPDX-License-Identifier: Apache-2.0 OR MIT */
#ifndef IM_CLIENT_NATIVE2_H
#define IM_CLIENT_NATIVE2_H

#include "bb_ime_types.h"

#ifdef __cplusplus
extern "C" {
#endif

/* Reads the settings. The library connects when a path first needs it. May be called repeatedly,
 * from any thread, in a child process, and after finalize. */
void ime_client_native2_init(void);
/* Writes back all buffered data, and ends the session if no file is open. Reports write-back
 * errors, including those of descriptors that were closed asynchronously (async_fd). */
int ime_client_native2_finalize(void);
/* Returns the version as a static string. */
const char *ime_client_native2_version(void);

/* These behave like their POSIX counterparts on paths and descriptors of the buffer. All other
 * paths and descriptors are passed to the kernel unchanged. Transfers are never short, except at
 * the end of the file. */
int ime_client_native2_open(const char *path, int flags, mode_t mode);
int ime_client_native2_close(int fd);
int ime_client_native2_access(const char *path, int mode);
int ime_client_native2_stat(const char *path, struct stat *out);
int ime_client_native2_unlink(const char *path);
int ime_client_native2_mkdir(const char *path, mode_t mode);
int ime_client_native2_rmdir(const char *path);
int ime_client_native2_mknod(const char *path, mode_t mode, dev_t dev);
int ime_client_native2_statvfs(const char *path, struct statvfs *out);
ssize_t ime_client_native2_read(int fd, char *buf, size_t len);
ssize_t ime_client_native2_write(int fd, const char *buf, size_t len);
ssize_t ime_client_native2_pread(int fd, char *buf, size_t len, off_t offset);
ssize_t ime_client_native2_pwrite(int fd, const char *buf, size_t len, off_t offset);
ssize_t ime_client_native2_preadv(int fd, const struct iovec *iov, int iovcnt, off_t offset);
ssize_t ime_client_native2_pwritev(int fd, const struct iovec *iov, int iovcnt, off_t offset);
int ime_client_native2_ftruncate(int fd, off_t len);
off_t ime_client_native2_lseek(int fd, off_t offset, int whence);
int ime_client_native2_dup2(int oldfd, int newfd);
/* Makes written data durable on the servers. It does not sync to the backing file system. */
int ime_client_native2_fsync(int fd);
/* Like fsync, for all open files. The argument is ignored. */
int ime_client_native2_sync(int fd);

/* Starts an asynchronous request. On success, returns 0 and calls the callback exactly once. On
 * failure, returns -1, sets errno, and does not call the callback. */
int ime_client_native2_aio_read(struct ime_aiocb *aiocb);
int ime_client_native2_aio_write(struct ime_aiocb *aiocb);

/* Syncs the file's data to the backing file system, and keeps it in the buffer. If called with
 * one argument, it does not block. */
int ime_client_native2_bfs_sync(int fd, bool blocking);
#ifndef BB_IME_NO_MACROS
#define ime_client_native2_bfs_sync(...) (ime_client_native2_bfs_sync)(BB_IME_FIRST_TWO(__VA_ARGS__, 0, 0))
#endif
/* Loads the file from the backing file system. Clean data that is already in the buffer is
 * purged first, unless keep_clean is set. */
int ime_client_native2_prestage(int fd, bool keep_clean);
int ime_client_native2_prestage_blocking(int fd, bool keep_clean);
/* Drops the file's data from the buffer. Data that was never synced is lost, unless
 * clean_data_only is set. */
int ime_client_native2_data_release(int fd, int clean_data_only);
/* Reports the file's bytes by state. Null pointers are skipped. */
int ime_client_native2_frag_fstat(int fd, size_t *dirty, size_t *syncing, size_t *clean, size_t *deletable);
ssize_t ime_client_native2_get_ime_fsize(int fd);
/* Exempts the file from automatic sync and purge, or allows them again. */
int ime_client_native2_sync_ctl(int fd, int disable_auto_sync);
/* Turns asynchronous close on or off for the descriptor. */
int ime_client_native2_async_fd(int fd, int on);
/* Sets the ratio BB_RATIO_SYNC or BB_RATIO_PURGE, in percent. */
int ime_client_native2_config_ctl(int ratio, uint32_t type);

/* Returns true if the path is under the buffer's mount point, and stores the path relative to
 * that mount point in out, which must hold PATH_MAX bytes. */
bool ime_client_native2_is_fuse_path_and_convert(const char *path, char *out);

#ifdef __cplusplus
}
#endif

#endif
