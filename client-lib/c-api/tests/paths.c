/* Checks all path forms. DIRECTORY exists under the root of the backing file system.
 * BUFFER-MOUNT need not be mounted, and LINK is a symbolic link to it.
 *
 * Usage: paths BFS-MOUNT DIRECTORY BUFFER-MOUNT LINK */
#include "check.h"

static void create_and_check(const char *path)
{
    struct stat st;
    int fd = ime_native_open(path, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    CHECK(fd >= 0 && ime_native_write(fd, path, strlen(path)) == (ssize_t)strlen(path));
    CHECK(ime_native_close(fd) == 0);
    CHECK(ime_native_stat(path, &st) == 0 && (size_t)st.st_size == strlen(path));
}

/* `root` is one spelling of the directory, which has the file "f". */
static void check_parents(const char *root)
{
    static const struct { const char *rest; int error; } cases[] = {
        {"a/b/../../f", 0}, {"relative/../../f", 0}, {"absolute/../../f", 0},
        {"relative/c/../../../f", 0}, {"relative/../f", ENOENT}, {"missing/../f", ENOENT},
        {"f/../f", ENOTDIR}, {"loop/../f", ELOOP}, {"outside/../f", EXDEV},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        char path[2 * PATH_MAX];
        struct stat st;
        snprintf(path, sizeof path, "%s/%s", root, cases[i].rest);
        if (cases[i].error)
            FAILS(ime_native_stat(path, &st), cases[i].error);
        else
            CHECK(ime_native_stat(path, &st) == 0 && S_ISREG(st.st_mode));
    }
}

/* Creates the names that check_parents uses, directly on the backing file system. */
static void make_links(const char *bfs, const char *dir)
{
    char target[PATH_MAX];
    snprintf(target, sizeof target, "%s/%s/a/b", bfs, dir);
    CHECK(chdir(bfs) == 0 && chdir(dir) == 0);
    CHECK(mkdir("a", 0700) == 0 && mkdir("a/b", 0700) == 0 && mkdir("a/b/c", 0700) == 0);
    CHECK(symlink("a/b", "relative") == 0 && symlink(target, "absolute") == 0);
    CHECK(symlink("loop", "loop") == 0 && symlink("/proc/sys", "outside") == 0);
}

int main(int argc, char **argv)
{
    char path[6][PATH_MAX], converted[PATH_MAX];
    CHECK(argc == 5);
    const char *bfs = argv[1], *dir = argv[2], *mount = argv[3], *link = argv[4];
    ime_native_init();
    snprintf(path[0], PATH_MAX, "ime://%s/%s/f", bfs, dir);
    snprintf(path[1], PATH_MAX, "ime://%s/f", dir);
    snprintf(path[2], PATH_MAX, "ime:%s/%s/f", bfs, dir);
    snprintf(path[3], PATH_MAX, "ime:%s/f", dir);
    snprintf(path[4], PATH_MAX, "%s/%s/f", mount, dir);
    snprintf(path[5], PATH_MAX, "%s/%s/f", link, dir);
    for (int i = 0; i < 6; i++) {
        create_and_check(path[i]);
        /* All the others name the same file. */
        struct stat st;
        for (int k = 0; k < 6; k++)
            CHECK(ime_native_stat(path[k], &st) == 0 && (size_t)st.st_size == strlen(path[i]));
        path[i][0] = path[i][0] == 'i' ? 'I' : path[i][0];
        create_and_check(path[i]);
    }
    CHECK(ime_client_native2_is_fuse_path_and_convert(path[4], converted));
    snprintf(path[0], PATH_MAX, "/%s/f", dir);
    CHECK(strcmp(converted, path[0]) == 0);
    CHECK(ime_client_native2_is_fuse_path_and_convert(path[5], converted));
    CHECK(strcmp(converted, path[0]) == 0);
    CHECK(ime_client_native2_is_fuse_path_and_convert(mount, converted));
    CHECK(strcmp(converted, "/") == 0);
    CHECK(!ime_client_native2_is_fuse_path_and_convert(bfs, converted));
    CHECK(!ime_client_native2_is_fuse_path_and_convert("relative", converted));
    /* The prefix is valid only with paths on the backing file system. */
    snprintf(path[0], PATH_MAX, "ime://%s/%s/f", mount, dir);
    FAILS(ime_native_open(path[0], O_RDONLY, 0), EINVAL);
    FAILS(ime_native_open("ime:///elsewhere/f", O_RDONLY, 0), ENOENT);
    make_links(bfs, dir);
    snprintf(path[0], PATH_MAX, "ime://%s/%s", bfs, dir);
    snprintf(path[1], PATH_MAX, "ime://%s", dir);
    snprintf(path[2], PATH_MAX, "%s/%s", link, dir);
    for (int i = 0; i < 3; i++)
        check_parents(path[i]);
    CHECK(ime_native_finalize() == 0);
    return 0;
}
