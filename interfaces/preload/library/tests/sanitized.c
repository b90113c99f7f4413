/* Writes a file without closing it. With a second argument, then uses freed memory.
 *
 * Usage: sanitized FILE [fail] */
#include "check.h"

int main(int argc, char **argv)
{
    char *volatile block = malloc(1);
    CHECK(write(open(argv[1], O_WRONLY | O_CREAT | O_EXCL, 0600), "ok", 2) == 2);
    free(block);
    return argc > 2 ? *block : 0;
}
