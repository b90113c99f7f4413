/* Checks that directory positions stay valid while entries come and go. The argument is a directory
 * with the files 0000 to 2199, which is more than two pages of a listing. */
#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include <dirent.h>
#include <sys/wait.h>

#include "check.h"

enum { ENTRIES = 2202 };

static struct {
    long position;
    char name[256];
    int is_removed;
} seen[ENTRIES + 1];

static const int marks[] = {2201, 20, 1001, 1002, 1003, 21, 2002, 256, 1500, 1500};
enum { MARKS = sizeof marks / sizeof *marks };

/* The rest of the listing has each surviving entry from `index` on, once and in the same order. */
static void check_rest(DIR *stream, int index)
{
    for (;; index++) {
        struct dirent *entry;
        while (seen[index].is_removed)
            index++;
        errno = 0;
        while ((entry = readdir(stream)) && strchr(entry->d_name, '+'))
            ;
        if (index == ENTRIES) {
            CHECK(!entry && errno == 0);
            return;
        }
        CHECK(entry && !strcmp(entry->d_name, seen[index].name));
    }
}

static void check_marks(DIR *stream)
{
    for (int mark = 0; mark < MARKS; mark++) {
        seekdir(stream, seen[marks[mark]].position);
        CHECK(telldir(stream) == seen[marks[mark]].position);
        check_rest(stream, marks[mark]);
    }
}

static void check_descriptor(int fd, int index)
{
    CHECK(lseek(fd, seen[index].position, SEEK_SET) == seen[index].position);
    DIR *stream = fdopendir(fd);
    check_rest(stream, index);
    CHECK(lseek(fd, 0, SEEK_CUR) == seen[ENTRIES].position && closedir(stream) == 0);
}

static void remove_entry(DIR *stream, int index)
{
    seen[index].is_removed = seen[index].name[0] != '.';
    CHECK(!seen[index].is_removed || unlinkat(dirfd(stream), seen[index].name, 0) == 0);
}

int main(int argc, char **argv)
{
    CHECK(argc == 2);
    DIR *stream = opendir(argv[1]);
    struct dirent *entry;
    int status, added = 0;
    CHECK(stream);
    for (int index = 0; index < ENTRIES; index++) {
        CHECK((entry = readdir(stream)) && entry->d_off == telldir(stream));
        strcpy(seen[index].name, entry->d_name);
        seen[index + 1].position = entry->d_off;
    }
    check_rest(stream, ENTRIES);
    /* While the directory is unchanged, a position is valid in another open too. */
    check_descriptor(open(argv[1], O_RDONLY | O_DIRECTORY), 1500);

    for (int index = 0; index < 20; index++)
        remove_entry(stream, index);
    remove_entry(stream, 1002);
    remove_entry(stream, 2201);
    for (int index = 255; index < ENTRIES; index += 1244, added++) {
        char name[260];
        strcat(strcpy(name, seen[index].name), "+");
        CHECK(close(openat(dirfd(stream), name, O_CREAT | O_WRONLY, 0600)) == 0);
        seekdir(stream, seen[index + 1].position);
        CHECK((entry = readdir(stream)) && !strcmp(entry->d_name, seen[index + 1].name));
    }
    check_marks(stream);
    check_descriptor(dup(dirfd(stream)), 1500);

    for (rewinddir(stream); (entry = readdir(stream));)
        added -= !!strchr(entry->d_name, '+');
    CHECK(added == 0);
    if (fork() == 0) {
        check_marks(stream);
        exit(0);
    }
    CHECK(wait(&status) > 0 && status == 0);
    seekdir(stream, seen[ENTRIES].position);
    check_rest(stream, ENTRIES);
    puts("done");
    return 0;
}
