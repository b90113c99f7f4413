/* Streams work on a FIFO, whose descriptor is the kernel's.
 *
 * Usage: fifo DIRECTORY */
#include <dirent.h>
#include <sys/stat.h>
#include <sys/wait.h>

#include "check.h"

/* Sends a line through the FIFO. With `reopens`, both ends use freopen. */
static void transfer(const char *write_mode, int reopens)
{
    char line[16];
    int status;
    if (fork() == 0) {
        FILE *out = reopens ? freopen("pipe", write_mode, stdout) : fopen("pipe", write_mode);
        CHECK(out && fputs("text\n", out) >= 0 && fclose(out) == 0);
        _exit(0);
    }
    FILE *in = reopens ? freopen("pipe", "r", fopen("file", "w")) : fopen("pipe", "re");
    CHECK(in && fgets(line, sizeof line, in) && strcmp(line, "text\n") == 0);
    CHECK(fgetc(in) == EOF && !ferror(in) && fclose(in) == 0 && wait(&status) > 0 && status == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc == 2 && mkdir(argv[1], 0700) == 0 && chdir(argv[1]) == 0 && mkfifo("pipe", 0600) == 0);
    transfer("w", 0);
    transfer("a", 0);
    transfer("w", 1);
    transfer("a", 1);
    CHECK(!opendir("pipe") && errno == ENOTDIR);
    puts("done");
    return 0;
}
