/* Paths with the prefix, when no mount point is configured.
 *
 * Usage: learned_mount MOUNT_POINT
 *
 * The backing file system must have the directories "plain" and "MOUNT_POINT/shadow". */
#include "check.h"

static void create(const char *path)
{
    int fd = ime_native_open(path, O_WRONLY | O_CREAT | O_EXCL, 0644);
    CHECK(fd >= 0 && ime_native_close(fd) == 0);
}

int main(int argc, char **argv)
{
    char mount[PATH_MAX];
    struct stat status;
    CHECK(argc == 2);
    snprintf(mount, sizeof mount, "ime://%s", argv[1]);
    create(name_in(mount, "plain/learned"));
    create(name_in(mount, "shadow/literal"));
    create("ime:///plain/short");
    CHECK(ime_native_stat(name_in(mount, "plain/short"), &status) == 0);
    FAILS(ime_native_stat(name_in(mount, "plain/absent"), &status), ENOENT);
    CHECK(ime_native_finalize() == 0);
    return 0;
}
