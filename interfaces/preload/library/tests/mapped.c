/* Every descriptor of a file agrees with a shared mapping, without msync.
 *
 * Usage: mapped DIRECTORY */
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>

#include "check.h"

enum { BYTES = 3 << 20, AT = 2 << 20 };

static char byte_at(int fd, off_t offset)
{
    char byte;
    CHECK(pread(fd, &byte, 1, offset) == 1);
    return byte;
}

static int create(const char *name)
{
    int fd = open(name, O_RDWR | O_CREAT | O_TRUNC, 0700);
    CHECK(fd >= 0 && ftruncate(fd, BYTES) == 0);
    return fd;
}

static char *map(int fd, int protection)
{
    char *start = mmap(NULL, BYTES, protection, MAP_SHARED, fd, 0);
    CHECK(start != MAP_FAILED);
    return start;
}

static void other_descriptors(const char *name, const char *command)
{
    int fd = create(name), reader = open(name, O_RDONLY), writer = open(name, O_WRONLY);
    CHECK(byte_at(reader, AT) == 0 && pwrite(writer, "w", 1, 0) == 1 && system(command) == 0);
    char *start = map(fd, PROT_READ | PROT_WRITE);
    CHECK(close(fd) == 0 && start[0] == 'w');
    start[AT] = 'a';
    off_t data = lseek(reader, AT / 2, SEEK_DATA), from = AT;
    CHECK(data >= AT / 2 && data <= AT && byte_at(reader, AT) == 'a');
    CHECK(pwrite(writer, "b", 1, AT + 1) == 1 && start[AT + 1] == 'b');
    start[AT] = 'c';
    int copy = create("copy"), status;
    CHECK(copy_file_range(reader, &from, copy, NULL, 2, 0) == 2 && byte_at(copy, 0) == 'c');
    if (fork() == 0) {
        closefrom(writer + 1);
        start[AT] = 'd';
        _exit(byte_at(reader, AT) != 'd');
    }
    CHECK(wait(&status) > 0 && status == 0 && munmap(start, BYTES) == 0 && byte_at(reader, AT) == 'd');
    CHECK(close(reader) == 0 && close(writer) == 0 && close(copy) == 0);
}

static void after_the_mapping(void)
{
    int fd = create("script"), reader = open("script", O_RDONLY);
    CHECK(byte_at(reader, 0) == 0);
    char *start = map(fd, PROT_READ | PROT_WRITE);
    CHECK(close(fd) == 0);
    strcpy(start, "#!/bin/true\n");
    /* A file that is still open for writing cannot be run. */
    CHECK(munmap(start, BYTES) == 0 && byte_at(reader, 0) == '#' && system("./script") == 0);
}

static void truncation(void)
{
    struct stat status;
    int fd = create("cut");
    char *start = map(fd, PROT_READ | PROT_WRITE);
    start[AT] = start[0] = 'x';
    CHECK(truncate("cut", 1) == 0 && truncate("cut", BYTES) == 0 && start[AT] == 0 && start[0] == 'x');
    CHECK(write(open("cut", O_WRONLY | O_TRUNC), "yz", 2) == 2 && start[0] == 'y');
    CHECK(stat("cut", &status) == 0 && status.st_size == 2);
}

static void read_only_mapping(void)
{
    int writer = create("watched");
    const char *start = map(open("watched", O_RDONLY), PROT_READ);
    CHECK(start[AT] == 0 && pwrite(writer, "n", 1, AT) == 1 && start[AT] == 'n');
}

int main(int argc, char **argv)
{
    CHECK(argc == 2 && mkdir(argv[1], 0700) == 0 && chdir(argv[1]) == 0);
    other_descriptors("kept", ":");
    other_descriptors("renamed", "mv renamed other && echo new >renamed");
    other_descriptors("removed", "rm removed");
    after_the_mapping();
    truncation();
    read_only_mapping();
    puts("done");
    return 0;
}
