/* Creates a file, which must appear to belong to this process. */
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

#include <ime_native.h>

int main(int argc, char **argv)
{
    struct stat status;
    const char *path = argv[argc - 1];
    ime_native_init();
    int fd = ime_native_open(path, O_CREAT | O_WRONLY, 0600);
    if (fd < 0 || ime_native_close(fd) != 0 || ime_native_stat(path, &status) != 0) {
        perror(path);
        return 1;
    }
    return ime_native_finalize() != 0 || status.st_uid != geteuid() || status.st_gid != getegid();
}
