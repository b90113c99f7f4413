/*
 * A SPANK plugin that adds ADMIRE's options to sbatch. cli_filter.lua interprets them.
 *
 * Slurm loads a plugin only into the release that it was built for, so each site compiles this file:
 *     cc -shared -fPIC -o burstbay.so spank.c
 *
 * SPDX-License-Identifier: Apache-2.0 OR MIT
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <slurm/spank.h>

SPANK_PLUGIN(burstbay, 1)

/* Slurm keeps only the last value of a repeated option, so this variable gets a line for each. */
#define VARIABLE "BB_ADM_OPTIONS"

static const struct {
    char *name, *value, *help;
} OPTIONS[] = {
    {"ADM_input", "\"ORIGIN TARGET\"", "Copy a dataset before the job script starts."},
    {"ADM_output", "\"ORIGIN TARGET\"", "Copy a dataset after the job script has ended."},
    {"ADM_inout", "\"ORIGIN TARGET\"", "Copy a dataset in, and afterwards back."},
    {"ADM_adhoc_context", "MODE", "in_job:shared, in_job:dedicated, separate:new or separate:existing."},
    {"ADM_adhoc_context_id", "JOB", "The job that has created the context of separate:existing."},
    {"ADM_adhoc_nodes", "N", "The nodes of the ad hoc instance."},
    {"ADM_adhoc_walltime", "MINUTES", "The lifetime of the instance of separate:new."},
    {"ADM_adhoc_access", "MODE", "A hint: read-only, write-only or read-write."},
    {"ADM_adhoc_distribution", "NAME", "wide-striping, local or local-data-global-metadata."},
    {"ADM_adhoc_background_flush", "true|false", "Also copy the outputs while the job runs."},
    {"ADM_in_situ_ops", "FILE", "Data operations that run at the origin."},
    {"ADM_in_transit_ops", "FILE", "Data operations that run at the target."},
};

static int collect(int index, const char *value, int remote)
{
    const char *earlier = getenv(VARIABLE);
    char *all;
    int status;

    (void)remote;
    if (strpbrk(value, "\r\n")) {
        slurm_error("--%s cannot contain a line break", OPTIONS[index].name);
        return -1;
    }
    if (asprintf(&all, "%s%s %s\n", earlier ? earlier : "", OPTIONS[index].name, value) < 0)
        return -1;
    status = setenv(VARIABLE, all, 1);
    free(all);
    return status;
}

int slurm_spank_init(spank_t spank, int count, char **arguments)
{
    (void)count;
    (void)arguments;
    if (spank_context() != S_CTX_ALLOCATOR)
        return 0;
    unsetenv(VARIABLE);
    for (int index = 0; index < (int)(sizeof OPTIONS / sizeof *OPTIONS); index++) {
        struct spank_option option = {
            OPTIONS[index].name, OPTIONS[index].value, OPTIONS[index].help, 1, index, collect,
        };
        if (spank_option_register(spank, &option) != ESPANK_SUCCESS)
            return -1;
    }
    return 0;
}
