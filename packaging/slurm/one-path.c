/*
 * A SPANK plugin for the option --bb-one-path of sbatch, salloc and srun. Each task of such a job gets
 * a mount namespace in which the node's mount of the buffer hides the backing file system.
 *
 * Slurm loads a plugin only into the release that it was built for, so each site compiles this file:
 *     cc -shared -fPIC -o one-path.so one-path.c
 * Its line in plugstack.conf names the two mount points:
 *     optional /usr/local/lib/burstbay/one-path.so /mnt/bb /scratch
 *
 * SPDX-License-Identifier: Apache-2.0 OR MIT
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <mntent.h>
#include <sched.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <unistd.h>

#include <slurm/spank.h>

SPANK_PLUGIN(burstbay_one_path, 1)

static bool is_wanted;
/* Why the task has no such mount, or empty. */
static char problem[2 * PATH_MAX + 200];

static int note_option(int value, const char *argument, int remote)
{
    (void)value;
    (void)argument;
    (void)remote;
    is_wanted = true;
    return 0;
}

int slurm_spank_init(spank_t spank, int count, char **arguments)
{
    struct spank_option option = {
        "bb-one-path", NULL, "Show the burst buffer at the path of its backing file system.", 0, 0, note_option,
    };

    (void)count;
    (void)arguments;
    return spank_option_register(spank, &option) == ESPANK_SUCCESS ? 0 : -1;
}

/* Reads the mount table, because a call on the mount would wait while the cluster is down. */
static bool has_buffer(const char *path)
{
    FILE *table = setmntent("/proc/self/mounts", "r");
    struct mntent *entry;
    bool is_buffer = false;

    while (table && (entry = getmntent(table))) {
        if (strcmp(entry->mnt_dir, path) == 0)
            is_buffer = strcmp(entry->mnt_type, "fuse.bbfs") == 0;
    }
    if (table)
        endmntent(table);
    return is_buffer;
}

/* Whether the path is the directory, or lies below it. */
static bool is_within(const char *path, const char *directory)
{
    size_t length = strlen(directory);

    return strncmp(path, directory, length) == 0 && (path[length] == '/' || path[length] == 0);
}

/* A mount below the backing file system. The task's exec frees these. */
struct nested {
    char *path;
    int original;
};

/* Mounts the buffer over the backing file system, and the mounts below that over the buffer. */
static int cover(const char *buffer, const char *backing)
{
    FILE *table = setmntent("/proc/self/mounts", "re");
    struct nested *all = NULL;
    size_t count = 0;
    struct mntent *entry;
    char source[32];

    if (!table)
        return -1;
    while ((entry = getmntent(table))) {
        if (is_within(backing, entry->mnt_dir)) {
            /* This mount has hidden the earlier ones. */
            count = 0;
        } else if (is_within(entry->mnt_dir, backing)) {
            if (!(all = realloc(all, (count + 1) * sizeof *all)) || !(all[count].path = strdup(entry->mnt_dir)))
                return -1;
            all[count].original = open(entry->mnt_dir, O_PATH | O_CLOEXEC);
            count += all[count].original >= 0;
        }
    }
    endmntent(table);
    int status = mount(buffer, backing, NULL, MS_BIND, NULL);
    for (size_t index = 0; index < count && status == 0; index++) {
        snprintf(source, sizeof source, "/proc/self/fd/%d", all[index].original);
        status = mount(source, all[index].path, NULL, MS_BIND, NULL);
    }
    return status;
}

/* Runs as root in the task's process. An error here could drain the node, so it is reported later. */
int slurm_spank_task_init_privileged(spank_t spank, int count, char **arguments)
{
    (void)spank;
    if (!is_wanted || (count == 2 && has_buffer(arguments[1])))
        return 0;
    if (count != 2) {
        snprintf(problem, sizeof problem, "plugstack.conf must name the buffer's mount and the backing file system");
    } else if (!has_buffer(arguments[0])) {
        snprintf(problem, sizeof problem, "the buffer is not mounted on %s", arguments[0]);
    } else if (unshare(CLONE_NEWNS) < 0 || mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL) < 0
               || cover(arguments[0], arguments[1]) < 0) {
        snprintf(problem, sizeof problem, "cannot mount %s on %s: %s", arguments[0], arguments[1], strerror(errno));
    }
    return 0;
}

/* Runs as the user, just before the task's program. */
int slurm_spank_task_init(spank_t spank, int count, char **arguments)
{
    char directory[PATH_MAX];

    (void)spank;
    (void)count;
    (void)arguments;
    if (!is_wanted)
        return 0;
    /* Slurm has entered the working directory on the backing file system. */
    if (!*problem && getcwd(directory, sizeof directory) && chdir(directory) < 0)
        snprintf(problem, sizeof problem, "cannot enter %s: %s", directory, strerror(errno));
    if (*problem) {
        /* Slurm would ignore the failure of an optional plugin, and run the task on unsynced files. */
        fprintf(stderr, "burstbay: --bb-one-path: %s\n", problem);
        _exit(1);
    }
    return 0;
}
