/* A child reads an unlinked file that it has inherited, after its parent has given the file up.
 * posix_spawn opens files for a child.
 *
 * Usage: heirs DIRECTORY */
#include <signal.h>
#include <spawn.h>
#include <sys/stat.h>
#include <sys/wait.h>

#include "check.h"

enum ending { CLOSE, EXIT, EXEC, SIGNAL, ENDINGS };
/* More files than a process keeps open by itself. */
enum { MANY = 70 };

static int go[2], results[2];

static void leave_files(enum ending ending)
{
    int count = ending == CLOSE ? MANY : 1, fds[MANY];
    char back[5];
    for (int index = 0; index < count; index++) {
        char name[] = "XXXXXX";
        CHECK((fds[index] = mkstemp(name)) >= 0 && write(fds[index], "input", 5) == 5);
        CHECK(unlink(name) == 0);
    }
    CHECK(close(go[1]) == 0);
    if (fork() == 0) {
        CHECK(read(go[0], back, 1) == 0);
        for (int index = 0; index < count; index++)
            CHECK(pread(fds[index], back, 5, 0) == 5 && memcmp(back, "input", 5) == 0);
        _exit(write(results[1], "y", 1) != 1);
    }
    if (ending == CLOSE)
        for (int index = 0; index < count; index++) CHECK(close(fds[index]) == 0);
    if (ending == EXEC) execlp("true", "true", NULL);
    if (ending == SIGNAL) raise(SIGTERM);
    exit(0);
}

static void spawn_with_files(void)
{
    posix_spawn_file_actions_t actions;
    char *words[] = {"sh", "-c", "cat - in", NULL};
    int status;
    CHECK(system("mkdir sub && echo a >in && echo b >sub/in") == 0);
    CHECK(posix_spawn_file_actions_init(&actions) == 0);
    CHECK(posix_spawn_file_actions_addopen(&actions, 0, "in", O_RDONLY, 0) == 0);
    CHECK(posix_spawn_file_actions_addchdir_np(&actions, "sub") == 0);
    CHECK(posix_spawn_file_actions_addopen(&actions, 1, "out", O_WRONLY | O_CREAT, 0600) == 0);
    CHECK(posix_spawn_file_actions_addopen(&actions, 9, "/dev/null", O_RDONLY, 0) == 0);
    CHECK(posix_spawnp(NULL, "sh", &actions, NULL, words, environ) == 0);
    CHECK(wait(&status) > 0 && status == 0 && system("cat in sub/in | cmp - sub/out") == 0);
    CHECK(posix_spawn_file_actions_addopen(&actions, 8, "missing", O_RDONLY, 0) == 0);
    CHECK(posix_spawnp(NULL, "sh", &actions, NULL, words, environ) == ENOENT);
}

int main(int argc, char **argv)
{
    char result;
    CHECK(argc == 2 && mkdir(argv[1], 0700) == 0 && chdir(argv[1]) == 0);
    CHECK(pipe(go) == 0 && pipe(results) == 0);
    for (enum ending ending = 0; ending < ENDINGS; ending++) {
        int status;
        if (fork() == 0) leave_files(ending);
        CHECK(wait(&status) > 0 && status == (ending == SIGNAL ? SIGTERM : 0));
    }
    /* This also gives the servers time to delete the files. */
    spawn_with_files();
    CHECK(close(go[1]) == 0 && close(results[1]) == 0);
    for (enum ending ending = 0; ending < ENDINGS; ending++) CHECK(read(results[0], &result, 1) == 1);
    puts("done");
    return 0;
}
