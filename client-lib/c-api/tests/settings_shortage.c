/* Without a free descriptor, the library cannot read its configuration file. It must say so, and
 * read the file once a descriptor is free.
 *
 * Usage: settings_shortage DIRECTORY */
#include <sys/resource.h>

#include "check.h"

int main(int argc, char **argv)
{
    struct rlimit limit;
    struct stat status;
    CHECK(argc == 2 && getrlimit(RLIMIT_NOFILE, &limit) == 0);
    struct rlimit none = {0, limit.rlim_max};
    CHECK(setrlimit(RLIMIT_NOFILE, &none) == 0);
    ime_native_init();
    FAILS(ime_native_stat(argv[1], &status), EMFILE);
    CHECK(strstr(bb_error_text(), "ime.conf"));
    CHECK(setrlimit(RLIMIT_NOFILE, &limit) == 0);
    CHECK(ime_native_stat(argv[1], &status) == 0 && S_ISDIR(status.st_mode));
    CHECK(ime_native_finalize() == 0);
    return 0;
}
