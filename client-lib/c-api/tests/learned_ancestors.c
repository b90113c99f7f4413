/* Looks at each leading part of the mount point, when no mount point is configured.
 *
 * Usage: learned_ancestors MOUNT_POINT */
#include "check.h"

int main(int argc, char **argv)
{
    char part[PATH_MAX];
    struct stat st;
    CHECK(argc == 2);
    for (size_t len = 1; len <= strlen(argv[1]); len++) {
        if (argv[1][len] && argv[1][len] != '/')
            continue;
        snprintf(part, sizeof part, "ime:%.*s", (int)len, argv[1]);
        CHECK(ime_native_stat(part, &st) == 0 && S_ISDIR(st.st_mode));
        CHECK(ime_native_access(part, X_OK) == 0);
    }
    FAILS(ime_native_stat("ime:/not-an-ancestor", &st), ENOENT);
    CHECK(ime_native_finalize() == 0);
    return 0;
}
