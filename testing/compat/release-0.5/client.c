/*
 * Calls every function that the headers of release 0.5 declare.
 * Usage: client ime://EMPTY_DIRECTORY
 */
#define BB_IME_NO_MACROS

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>

#include <bb_client.h>
#include <ime_native.h>
#include <im_client_native2.h>

/* Exits with the source line and the error if the condition is false. */
#define CHECK(condition)                                                                      \
    do {                                                                                      \
        if (!(condition)) {                                                                   \
            int saved_ = errno;                                                               \
            fprintf(stderr, "%s:%d: %s does not hold (errno %d %s; %s)\n", __FILE__, __LINE__, \
                    #condition, saved_, strerror(saved_), bb_error_text());                   \
            exit(1);                                                                          \
        }                                                                                     \
    } while (0)

/* The call must return -1 with this errno. */
#define FAILS(call, number)                     \
    do {                                        \
        errno = 0;                              \
        CHECK((call) == -1 && errno == (number)); \
    } while (0)

static inline unsigned char pattern_byte(unsigned seed, size_t i)
{
    return (unsigned char)(i * 31 + i / 251 + seed * 97);
}

static inline void fill(void *data, size_t len, unsigned seed)
{
    unsigned char *bytes = data;
    for (size_t i = 0; i < len; i++)
        bytes[i] = pattern_byte(seed, i);
}

/* Returns the index of the first byte that differs from the pattern, or len. */
static inline size_t differs(const void *data, size_t len, unsigned seed)
{
    const unsigned char *bytes = data;
    for (size_t i = 0; i < len; i++)
        if (bytes[i] != pattern_byte(seed, i))
            return i;
    return len;
}

/* Joins a directory and a name. The last four results stay valid. */
static inline const char *name_in(const char *directory, const char *name)
{
    static _Thread_local char whole[4][PATH_MAX];
    static _Thread_local int next;
    char *out = whole[next++ & 3];
    snprintf(out, PATH_MAX, "%s/%s", directory, name);
    return out;
}

struct api {
    void (*init)(void);
    int (*finalize)(void);
    const char *(*version)(void);
    int (*open)(const char *, int, mode_t);
    int (*close)(int);
    int (*access)(const char *, int);
    int (*stat)(const char *, struct stat *);
    int (*unlink)(const char *);
    int (*mkdir)(const char *, mode_t);
    int (*rmdir)(const char *);
    int (*mknod)(const char *, mode_t, dev_t);
    int (*statvfs)(const char *, struct statvfs *);
    int (*sync)(int);
    ssize_t (*read)(int, char *, size_t);
    ssize_t (*write)(int, const char *, size_t);
    ssize_t (*pread)(int, char *, size_t, off_t);
    ssize_t (*pwrite)(int, const char *, size_t, off_t);
    ssize_t (*preadv)(int, const struct iovec *, int, off_t);
    ssize_t (*pwritev)(int, const struct iovec *, int, off_t);
    int (*fsync)(int);
    int (*ftruncate)(int, off_t);
    off_t (*lseek)(int, off_t, int);
    int (*dup2)(int, int);
    int (*aio_read)(struct ime_aiocb *);
    int (*aio_write)(struct ime_aiocb *);
    int (*bfs_sync)(int, bool);
    int (*async_fd)(int, int);
    int (*config_ctl)(int, uint32_t);
    int (*data_release)(int, int);
    int (*frag_fstat)(int, size_t *, size_t *, size_t *, size_t *);
    ssize_t (*get_ime_fsize)(int);
    int (*prestage)(int, bool);
    int (*prestage_blocking)(int, bool);
    int (*sync_ctl)(int, int);
    bool (*is_fuse_path_and_convert)(const char *, char *);
};

#define API(prefix)                                                                             \
    {                                                                                           \
        prefix##init, prefix##finalize, prefix##version, prefix##open, prefix##close,           \
            prefix##access, prefix##stat, prefix##unlink, prefix##mkdir, prefix##rmdir,         \
            prefix##mknod, prefix##statvfs, prefix##sync, prefix##read, prefix##write,          \
            prefix##pread, prefix##pwrite, prefix##preadv, prefix##pwritev, prefix##fsync,      \
            prefix##ftruncate, prefix##lseek, prefix##dup2, prefix##aio_read, prefix##aio_write, \
            prefix##bfs_sync, prefix##async_fd, prefix##config_ctl, prefix##data_release,       \
            prefix##frag_fstat, prefix##get_ime_fsize, prefix##prestage,                        \
            prefix##prestage_blocking, prefix##sync_ctl, prefix##is_fuse_path_and_convert,      \
    }

static const struct api apis[] = {API(ime_native_), API(ime_client_native2_)};
static volatile int callbacks;

static void complete(struct ime_aiocb *block, int err, ssize_t bytes)
{
    CHECK(err == 0 && bytes == (ssize_t)block->user_context);
    __atomic_add_fetch(&callbacks, 1, __ATOMIC_SEQ_CST);
}

static void wait_for(int count)
{
    while (__atomic_load_n(&callbacks, __ATOMIC_SEQ_CST) < count)
        usleep(100);
}

static void names(const struct api *a, const char *dir)
{
    struct stat st;
    struct statvfs space;
    const char *sub = name_in(dir, "sub");
    const char *node = name_in(dir, "sub/node");
    CHECK(a->mkdir(sub, 0750) == 0);
    FAILS(a->mkdir(sub, 0750), EEXIST);
    CHECK(a->stat(sub, &st) == 0 && S_ISDIR(st.st_mode) && (st.st_mode & 0777) == 0750);
    CHECK(a->mknod(node, S_IFREG | S_IRUSR, 0) == 0);
    FAILS(a->mknod(node, S_IFREG | S_IRUSR, 0), EEXIST);
    FAILS(a->mknod(name_in(dir, "fifo"), S_IFIFO | 0600, 0), EOPNOTSUPP);
    CHECK(a->stat(node, &st) == 0 && S_ISREG(st.st_mode) && (st.st_mode & 0777) == 0400);
    CHECK(st.st_size == 0 && st.st_uid == geteuid());
    CHECK(a->access(node, F_OK) == 0 && a->access(node, R_OK) == 0);
    CHECK(a->access(sub, W_OK | X_OK) == 0);
    FAILS(a->access(name_in(dir, "absent"), F_OK), ENOENT);
    FAILS(a->rmdir(sub), ENOTEMPTY);
    CHECK(a->unlink(node) == 0);
    FAILS(a->unlink(node), ENOENT);
    FAILS(a->stat(node, &st), ENOENT);
    FAILS(a->unlink(sub), EISDIR);
    CHECK(a->rmdir(sub) == 0);
    FAILS(a->rmdir(sub), ENOENT);
    CHECK(a->statvfs(dir, &space) == 0);
    CHECK(space.f_bsize > 0 && space.f_blocks > 0 && space.f_bfree <= space.f_blocks);
    CHECK(space.f_files > 0 && space.f_ffree <= space.f_files);
}

static void data(const struct api *a, const char *dir)
{
    char out[9000], back[9000];
    struct stat st;
    const char *path = name_in(dir, "data");
    fill(out, sizeof out, 1);
    int fd = a->open(path, O_RDWR | O_CREAT | O_EXCL, 0640);
    CHECK(fd >= 0);
    FAILS(a->open(path, O_RDWR | O_CREAT | O_EXCL, 0640), EEXIST);
    CHECK(a->write(fd, out, 4000) == 4000);
    CHECK(a->lseek(fd, 0, SEEK_CUR) == 4000);
    CHECK(a->pwrite(fd, out + 4000, 5000, 4000) == 5000);
    CHECK(a->lseek(fd, 0, SEEK_CUR) == 4000 && a->lseek(fd, 0, SEEK_END) == 9000);
    CHECK(a->read(fd, back, 10) == 0);
    CHECK(a->lseek(fd, 100, SEEK_SET) == 100);
    CHECK(a->read(fd, back, 9000) == 8900 && memcmp(back, out + 100, 8900) == 0);
    CHECK(a->pread(fd, back, 50, 8990) == 10 && memcmp(back, out + 8990, 10) == 0);
    struct iovec iov[3] = {{back, 1000}, {back + 5000, 1}, {back + 1000, 2000}};
    CHECK(a->preadv(fd, iov, 3, 6500) == 2500);
    CHECK(memcmp(back, out + 6500, 1000) == 0 && back[5000] == out[7500]);
    CHECK(memcmp(back + 1000, out + 7501, 1499) == 0);
    struct iovec gather[2] = {{out, 10}, {out + 100, 10}};
    CHECK(a->pwritev(fd, gather, 2, 8990) == 20);
    CHECK(a->fsync(fd) == 0 && a->sync(0) == 0);
    CHECK(a->stat(path, &st) == 0 && st.st_size == 9010);
    CHECK(a->get_ime_fsize(fd) == 9010);
    CHECK(a->ftruncate(fd, 5000) == 0 && a->stat(path, &st) == 0 && st.st_size == 5000);
    CHECK(a->ftruncate(fd, 6000) == 0 && a->pread(fd, back, 2000, 4990) == 1010);
    CHECK(memcmp(back, out + 4990, 10) == 0 && back[10] == 0 && back[1009] == 0);
    int other = a->dup2(fd, 77);
    CHECK(other == 77 && a->close(fd) == 0);
    CHECK(a->pread(other, back, 10, 0) == 10 && memcmp(back, out, 10) == 0);
    CHECK(a->close(other) == 0);
    FAILS(a->pread(other, back, 10, 0), EBADF);
}

static void asynchronous(const struct api *a, const char *dir)
{
    char out[3000], back[3000];
    fill(out, sizeof out, 2);
    int fd = a->open(name_in(dir, "aio"), O_RDWR | O_CREAT, 0600);
    CHECK(fd >= 0);
    struct iovec iov[2] = {{out, 1000}, {out + 1000, 2000}};
    struct ime_aiocb block;
    memset(&block, 0xff, sizeof block); /* The library must ignore the flags. */
    block.fd = fd;
    block.iovcnt = 2;
    block.iov = iov;
    block.file_offset = 500;
    block.complete_cb = complete;
    block.user_context = 3000;
    int before = callbacks;
    CHECK(a->aio_write(&block) == 0);
    wait_for(before + 1);
    CHECK(block.user_context == 3000);
    struct iovec in = {back, sizeof back};
    block.iov = &in;
    block.iovcnt = 1;
    CHECK(a->aio_read(&block) == 0);
    wait_for(before + 2);
    CHECK(differs(back, sizeof back, 2) == sizeof back);
    block.fd = 9999;
    FAILS(a->aio_read(&block), EBADF);
    CHECK(a->async_fd(fd, 1) == 0 && a->close(fd) == 0);
    CHECK(a->finalize() == 0);
    a->init();
    struct stat st;
    CHECK(a->stat(name_in(dir, "aio"), &st) == 0 && st.st_size == 3500);
}

static void residency(const struct api *a, const char *dir)
{
    static char out[100000];
    size_t dirty, syncing, clean, deletable;
    fill(out, sizeof out, 3);
    int fd = a->open(name_in(dir, "staged"), O_RDWR | O_CREAT, 0600);
    CHECK(fd >= 0 && a->write(fd, out, sizeof out) == sizeof out && a->fsync(fd) == 0);
    CHECK(a->frag_fstat(fd, &dirty, &syncing, &clean, &deletable) == 0);
    CHECK(dirty == sizeof out && clean == 0);
    CHECK(a->sync_ctl(fd, 1) == 0 && a->sync_ctl(fd, 0) == 0);
    CHECK(a->bfs_sync(fd, true) == 0);
    CHECK(a->frag_fstat(fd, &dirty, NULL, &clean, NULL) == 0 && dirty == 0);
    CHECK(clean == sizeof out);
    CHECK(a->data_release(fd, 1) == 0);
    do
        CHECK(a->frag_fstat(fd, &dirty, &syncing, &clean, &deletable) == 0);
    while (clean + deletable > 0);
    CHECK(a->prestage_blocking(fd, false) == 0);
    CHECK(a->frag_fstat(fd, &dirty, &syncing, &clean, &deletable) == 0);
    CHECK(clean == sizeof out && dirty == 0);
    CHECK(a->prestage(fd, true) == 0 && a->bfs_sync(fd, false) == 0);
    /* Waits for the two operations above, so that they do not race with the next write. */
    CHECK(a->bfs_sync(fd, true) == 0 && a->prestage_blocking(fd, true) == 0);
    /* Dirty data can be discarded. */
    CHECK(a->pwrite(fd, "lost", 4, 0) == 4 && a->data_release(fd, 0) == 0);
    do
        CHECK(a->frag_fstat(fd, &dirty, &syncing, &clean, &deletable) == 0);
    while (dirty + syncing + clean + deletable > 0);
    char back[4];
    CHECK(a->pread(fd, back, 4, 0) == 4 && memcmp(back, out, 4) == 0);
    CHECK(a->config_ctl(40, BB_RATIO_SYNC) == 0);
    FAILS(a->config_ctl(101, BB_RATIO_SYNC), EINVAL);
    FAILS(a->config_ctl(40, 99), EINVAL);
    CHECK(a->close(fd) == 0);
    CHECK(a->bfs_sync(0, true) == -1 && (errno == EINVAL || errno == EBADF));
}

_Static_assert(IME_NATIVE_API_VERSION == 132, "these are the headers of c3f7d93");

/* Every setting, and its environment variable. */
static const char *const setting_names[][2] = {
    {"config_file", "IM_CLIENT_CFG_FILE"},
    {"servers", "BB_SERVERS"},
    {"mount_point", "IM_CLIENT_BFS_PATH"},
    {"fuse_mount_point", "BB_FUSE_MOUNT"},
    {"bulkdata_pool_large", "IM_BULKDATA_POOL_LARGE_MIN_MAX"},
    {"bulkdata_pool_medium", "IM_BULKDATA_POOL_MEDIUM_MIN_MAX"},
    {"bulkdata_pool_small", "IM_BULKDATA_POOL_SMALL_MIN_MAX"},
    {"bulkdata_pool_stage", "IM_BULKDATA_POOL_STAGE_MIN_MAX"},
    {"bulkdata_pool_tiny", "IM_BULKDATA_POOL_TINY_MIN_MAX"},
    {"bulkdata_pool_typical", "IM_BULKDATA_POOL_TYPICAL_MIN_MAX"},
    {"catch_sigsegv", "IM_CLIENT_CATCH_SIGSEGV"},
    {"command_timeout", "IM_CLIENT_COMMAND_TIMEOUT"},
    {"data_placement_type", "IM_CLIENT_DATA_PLACEMENT_TYPE"},
    {"debug_level", "IM_CLIENT_DEBUG_LEVEL"},
    {"disable_ra", "IM_CLIENT_DISABLE_RA"},
    {"enable_sgl", "IM_CLIENT_ENABLE_SGL"},
    {"entry_timeout", "IM_CLIENT_ENTRY_TIMEOUT"},
    {"handshake_enabled", "IM_CLIENT_HANDSHAKE_ENABLED"},
    {"init_timeout", "IM_CLIENT_INIT_TIMEOUT"},
    {"job_tracking_enabled", "IM_CLIENT_JOB_TRACKING_ENABLED"},
    {"log_file", "IM_CLIENT_LOG_FILE"},
    {"net_if", "IM_CLIENT_NET_IF"},
    {"min_connections", "IM_CLIENT_MIN_CONNECTIONS"},
    {"no_bfs_mount", "IM_CLIENT_NO_BFS_MOUNT"},
    {"pgeom", "IM_CLIENT_PGEOM"},
    {"rd_buffers", "IM_CLIENT_RD_BUFFERS"},
    {"wr_buffers", "IM_CLIENT_WR_BUFFERS"},
    {"coredump_dir", "IM_COREDUMP_DIR"},
    {"log_max_lines_per_file", "IM_LOG_MAX_LINES_PER_FILE"},
    {"log_rotation_disable_level", "IM_LOG_ROTATION_DISABLE_LEVEL"},
    {"monitor_file", "IM_MONITOR_FILE"},
    {"network_stack", "IM_NETWORK_STACK"},
    {"rpc_client_timeout", "IM_RPC_CLIENT_TIMEOUT_SECONDS"},
    {"rpc_cm_min_retry", "IM_RPC_CM_MIN_RETRY_SECONDS"},
    {"rpc_cm_max_retry", "IM_RPC_CM_MAX_RETRY_SECONDS"},
    {"rpc_cm_timeout", "IM_RPC_CM_TIMEOUT_SECONDS"},
    {"rpc_conn_no_activity_timeout", "IM_RPC_CONN_NO_ACTIVITY_TIMEOUT_SECONDS"},
    {"rpc_conns_checker", "IM_RPC_CONNS_CHECKER_SECONDS"},
    {"rpc_keepalive_timeout", "IM_RPC_KEEPALIVE_TIMEOUT_SECONDS"},
    {"rpc_server_timeout", "IM_RPC_SERVER_TIMEOUT_SECONDS"},
    {"eject_node_on_net_dev_failure", "IM_SERVER_EJECT_NODE_ON_NET_DEV_FAILURE"},
    {"spatial_read_obj_pool_size", "IM_SPATIAL_READ_OBJ_POOL_SIZE"},
    {"stop_on_ejected", "IM_STOP_ON_EJECTED"},
};

static void settings(void)
{
    static char text[1 << 16];
    ssize_t len = bb_settings(text, sizeof text);
    CHECK(len > 0 && (size_t)len == strlen(text) && bb_settings(text, 1) == len);
    for (size_t i = 0; i < sizeof setting_names / sizeof *setting_names; i++) {
        CHECK(bb_set(setting_names[i][0], NULL) == 0);
        CHECK(bb_set(setting_names[i][1], NULL) == 0);
    }
    FAILS(bb_set("no_such_setting", "1"), EINVAL);
    CHECK(bb_set("rd_buffers", "48") == 0);
    CHECK(bb_settings(text, sizeof text) > 0 && strstr(text, "rd_buffers = 48"));
}

static void expect_completion(struct bb_ring *ring, uint64_t user_data, int64_t result)
{
    struct bb_ring_completion completions[4];
    CHECK(bb_ring_wait(ring, completions, 4, 1) == 1);
    CHECK(completions[0].user_data == user_data && completions[0].result == result);
}

/* The functions of bb_client.h. */
static void own_functions(const char *dir)
{
    static char registered[8000], plain[8000];
    struct iovec buffer = {registered, sizeof registered};
    ime_native_init();
    CHECK(strlen(bb_version()) > 0);
    FAILS(ime_native_open(name_in(dir, "absent"), O_RDONLY, 0), ENOENT);
    CHECK(bb_error_text() != NULL);
    int fd = ime_native_open(name_in(dir, "ring"), O_RDWR | O_CREAT, 0600);
    struct bb_ring *ring = bb_ring_create(4);
    CHECK(fd >= 0 && ring && bb_ring_register(ring, &buffer, 1) == 0);

    fill(registered, sizeof registered, 4);
    fill(plain, sizeof plain, 4);
    CHECK(bb_ring_write(ring, fd, plain, 3000, 0, 1) == 0 && bb_ring_submit(ring) == 1);
    expect_completion(ring, 1, 3000);
    CHECK(bb_ring_write_registered(ring, fd, 0, 3000, 5000, 3000, 2) == 0);
    expect_completion(ring, 2, 5000);
    CHECK(bb_ring_fsync(ring, fd, 3) == 0);
    expect_completion(ring, 3, 0);

    memset(registered, 0, sizeof registered);
    memset(plain, 0, sizeof plain);
    CHECK(bb_ring_read(ring, fd, plain, sizeof plain, 0, 4) == 0);
    expect_completion(ring, 4, sizeof plain);
    CHECK(bb_ring_read_registered(ring, fd, 0, 0, sizeof registered, 0, 5) == 0);
    expect_completion(ring, 5, sizeof registered);
    CHECK(differs(plain, sizeof plain, 4) == sizeof plain);
    CHECK(differs(registered, sizeof registered, 4) == sizeof registered);

    FAILS(bb_ring_read_registered(ring, fd, 1, 0, 1, 0, 0), EINVAL);
    FAILS(bb_ring_read(ring, 0, plain, 1, 0, 0), EBADF);
    bb_ring_destroy(ring);
    CHECK(ime_native_close(fd) == 0 && ime_native_finalize() == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc == 2);
    settings();
    for (unsigned i = 0; i < 2; i++) {
        const struct api *a = &apis[i];
        const char *dir = name_in(argv[1], i ? "native2" : "native");
        char directory[PATH_MAX], converted[PATH_MAX];
        snprintf(directory, sizeof directory, "%s", dir);
        a->init();
        CHECK(strlen(a->version()) > 4 && strlen(a->version()) < 1024);
        CHECK(!a->is_fuse_path_and_convert("/etc/passwd", converted));
        CHECK(a->mkdir(directory, 0700) == 0);
        names(a, directory);
        data(a, directory);
        asynchronous(a, directory);
        residency(a, directory);
        CHECK(a->finalize() == 0);
    }
    own_functions(argv[1]);
    return 0;
}
