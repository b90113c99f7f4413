/* Walks an absolute path with the prefix from its start, as mkdir -p does.
 *
 * Usage: ancestors BFS-MOUNT */
#include "check.h"

int main(int argc, char **argv)
{
    const char *prefixes[] = {"ime:", "ime://"};
    char whole[PATH_MAX], part[PATH_MAX];
    struct stat st;
    struct statvfs space;
    CHECK(argc == 2);
    for (int i = 0; i < 2; i++) {
        size_t existing = strlen(prefixes[i]) + strlen(argv[1]) + 1;
        snprintf(whole, sizeof whole, "%s%s/new%d/below/", prefixes[i], argv[1], i);
        for (size_t len = strlen("ime:"); whole[len]; len++) {
            if (whole[len] != '/' && whole[len - 1] != '/')
                continue;
            snprintf(part, sizeof part, "%.*s", (int)len, whole);
            if (len > existing && whole[len] == '/')
                CHECK(ime_native_mkdir(part, 0700) == 0);
            FAILS(ime_native_mkdir(part, 0700), EEXIST);
            CHECK(ime_native_stat(part, &st) == 0 && S_ISDIR(st.st_mode));
            CHECK(ime_native_access(part, R_OK | X_OK) == 0);
            CHECK(ime_native_statvfs(part, &space) == 0 && space.f_blocks > 0);
            FAILS(ime_native_open(part, O_RDONLY, 0), EISDIR);
        }
    }
    FAILS(ime_native_access("ime:/", W_OK), EACCES);
    FAILS(ime_native_rmdir("ime:/"), ENOTEMPTY);
    FAILS(ime_native_unlink("ime:/"), EISDIR);
    FAILS(ime_native_mknod("ime:/", S_IFREG | 0600, 0), EEXIST);
    FAILS(ime_native_open("ime:/", O_RDWR | O_CREAT | O_EXCL, 0600), EEXIST);
    FAILS(ime_native_stat("ime:/not-an-ancestor", &st), ENOENT);
    FAILS(ime_native_mkdir("ime:/not-an-ancestor", 0700), ENOENT);
    CHECK(ime_native_finalize() == 0);
    return 0;
}
