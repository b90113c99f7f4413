/* Jobs, ad hoc storage and parallel file systems. All servers run on this host. */
#include "check.h"

static ADM_node_t *nodes(size_t count)
{
    static ADM_node_t all[8];
    all[0] = OWN(node, ADM_node_create("login.invalid", ADM_NODE_ADMINISTRATIVE));
    for (size_t at = 1; at <= count; at++)
        all[at] = OWN(node, ADM_node_create("localhost", ADM_NODE_REGULAR));
    return all;
}

static ADM_adhoc_resources_t servers(size_t count)
{
    return OWN(adhoc_resources, ADM_adhoc_resources_create(nodes(count), count + 1));
}

static ADM_job_resources_t job_nodes(size_t count)
{
    return OWN(job_resources, ADM_job_resources_create(nodes(count), count + 1));
}

static ADM_adhoc_context_t context(ADM_adhoc_mode_t mode, uint32_t minutes, bool should_flush)
{
    ADM_adhoc_context_t it = OWN(adhoc_context, ADM_adhoc_context_create(
        NULL, NULL, mode, ADM_ADHOC_ACCESS_RDWR, minutes, should_flush));
    OK(ADM_adhoc_context_set_option(it, "memory", "320MiB"));
    return it;
}

static ADM_adhoc_storage_t storage(const char *name, ADM_adhoc_context_t with, size_t count)
{
    ADM_adhoc_storage_t it;
    OK(ADM_register_adhoc_storage(server, name, ADM_ADHOC_STORAGE_GEKKOFS, with, servers(count),
                                  &it));
    return OWN(adhoc_storage, it);
}

static ADM_job_requirements_t needs(ADM_dataset_route_t in, ADM_dataset_route_t out,
                                    ADM_dataset_route_t expected, ADM_adhoc_storage_t on)
{
    return OWN(job_requirements,
               ADM_job_requirements_create(&in, !!in, &out, !!out, &expected, !!expected, on));
}

/* The order of calls in scord's plugin for Slurm. */
static void life_cycle(void)
{
    SH("mkdir $IM_CLIENT_BFS_PATH/input; seq 1000 >$IM_CLIENT_BFS_PATH/input/a");
    ADM_adhoc_storage_t work = storage("work", context(ADM_ADHOC_MODE_SEPARATE_NEW, 90, false), 1);
    begin_job(1, NULL, needs(route("lustre:/input", "gekkofs:/in"), route("work:/out", "bfs:/out"),
                             route("/adhoc/work/core", "bfs:/core"), work));
    char *path;
    OK(ADM_deploy_adhoc_storage(server, work, &path));
    CHECK(!strcmp(path, "/adhoc/work"));
    free(path);
    SH("left=$(($(status .deadline work) - EPOCHSECONDS)); ((left > 4800 && left <= 5401));"
       "same $(status .memory_bytes work) $((320 << 20));"
       "BB_INSTANCE=work bbctl cat /in/a | cmp - <(seq 1000)");

    /* The output is missing, so the instance stays. */
    FAILS(ADM_ENOENT, "keeps running", ADM_terminate_adhoc_storage(server, work));
    SH("bbctl adhoc run --name work -- sh -c 'tac /adhoc/work/in/a >/adhoc/work/out'");
    ADM_transfer_t reader = held("adhoc:/in/a", "late");
    FAILS(ADM_EADHOC_BUSY, "held", ADM_terminate_adhoc_storage(server, work));
    OK(ADM_release_transfer(server, job, reader));
    OK(ADM_terminate_adhoc_storage(server, work));
    SH("[[ -z $(names) ]]; seq 1000 | cmp - late; tac late | cmp - $IM_CLIENT_BFS_PATH/out;"
       "[[ ! -e $IM_CLIENT_BFS_PATH/core ]]");
    OK(ADM_remove_job(server, job));
    OK(ADM_remove_adhoc_storage(server, work));
    CHECK(copy("work:/in/a", "gone") && strstr(ADM_last_error(), "work"));
}

/* A job without ad hoc storage. */
static void staging(void)
{
    ADM_job_requirements_t all = needs(route("first", "bb:/first"), route("bb:/tmp/r", "place/r"),
                                       route("bb:/tmp/log", "log"), NULL);
    FAILS(ADM_ENOENT, "cannot stage in", ADM_register_job(server, NULL, all, 2, &job));
    SH("echo data >first; touch place");
    begin_job(2, NULL, all);
    ADM_job_t twice;
    CHECK(ADM_register_job(server, NULL, NULL, 2, &twice) == ADM_EEXISTS);
    ADM_dataset_info_t info = OWN(dataset_info, ADM_dataset_info_create());
    OK(ADM_dataset_info_set_lifespan(info, ADM_LIFESPAN_TEMPORARY));
    OK(ADM_set_dataset_information(server, job, dataset("bb:/tmp"), info));
    SH("sleep 1.1; bbctl mkdir /tmp; bbctl cp bb:/first bb:/tmp/r; bbctl cp first bb:/tmp/log");
    /* A file is in the way of one output. The other is saved, and nothing is removed. */
    CHECK(ADM_remove_job(server, job) && strstr(ADM_last_error(), "cannot stage out"));
    SH("cmp first log; same $(bbctl cat /tmp/r) data; rm place");
    OK(ADM_remove_job(server, job));
    SH("cmp first place/r; [[ ! -e $IM_CLIENT_BFS_PATH/tmp/r ]]");
}

/* These inputs do not fit into the plan of one transfer. */
static void long_names(void)
{
    ADM_dataset_route_t inputs[60];
    char directory[3600] = "", source[4000], target[32];
    for (int level = 0; level < 14; level++)
        sprintf(directory + strlen(directory), "%0250d/", level);
    setenv("DIRECTORY", directory, 1);
    SH("mkdir -p $DIRECTORY; for n in {0..59}; do echo $n >$DIRECTORY$n; done");
    for (size_t at = 0; at < COUNT(inputs); at++) {
        snprintf(source, sizeof source, "%s%zu", directory, at);
        snprintf(target, sizeof target, "bb:/long/%zu", at);
        inputs[at] = route(source, target);
    }
    begin_job(3, NULL,
              OWN(job_requirements,
                  ADM_job_requirements_create(inputs, COUNT(inputs), NULL, 0, NULL, 0, NULL)));
    SH("bbctl cat /long/{0..59} | cmp - <(seq 0 59);"
       "(($(bbctl ops list --all --job 3 --json | grep -o '\"files_done\"' | wc -l) > 1))");
    OK(ADM_remove_job(server, job));
}

/* 3.15, and storage that follows its job. */
static void resizing(void)
{
    ADM_adhoc_storage_t it = storage("grown", context(ADM_ADHOC_MODE_IN_JOB_SHARED, 0, false), 0);
    begin_job(15, job_nodes(1), needs(NULL, NULL, NULL, it));
    OK(ADM_deploy_adhoc_storage(server, it, NULL));
    SH("seq 1000 >before; BB_INSTANCE=grown bbctl cp before bb:/before;"
       "same $(status '.servers | length' grown) 1");
    ADM_qos_entity_t entity = OWN(qos_entity, ADM_qos_entity_create(ADM_QOS_SCOPE_JOB, job));
    OK(ADM_set_qos_constraints(server, job, entity, limit(ADM_QOS_CLASS_BANDWIDTH, 64)));
    SH("same $(BB_INSTANCE=grown bbctl qos --json | jq .rules[0].bandwidth) $((64 << 20))");
    OK(ADM_update_job(server, job, job_nodes(2)));
    SH("same $(status '.servers | length' grown) 2");
    OK(ADM_set_io_resources(server, job, it, servers(3)));
    FAILS(ADM_EBADARGS, "below two", ADM_update_adhoc_storage(server, it, servers(1)));
    SH("same $(status '.servers | length' grown) 3;"
       "BB_INSTANCE=grown bbctl cat /before | cmp - before");
    OK(ADM_remove_job(server, job));
    OK(ADM_remove_adhoc_storage(server, it));
    SH("[[ -z $(names) ]]");
}

/* A second user of an instance neither starts nor stops it, and flushes in the background. */
static void existing(void)
{
    ADM_adhoc_context_t with = context(ADM_ADHOC_MODE_SEPARATE_EXISTING, 0, true);
    OK(ADM_adhoc_context_set_flush_interval(with, 1));
    FAILS(ADM_EBADARGS, "not one of", ADM_adhoc_context_set_option(with, "help", "1"));
    ADM_adhoc_storage_t it;
    CHECK(ADM_register_adhoc_storage(server, "old", ADM_ADHOC_STORAGE_HERCULES, with, NULL, &it) ==
          ADM_ENOENT);
    CHECK(ADM_register_adhoc_storage(server, "old", ADM_ADHOC_STORAGE_DATACLAY, with, NULL, &it) ==
          ADM_EADHOC_TYPE_UNSUPPORTED);
    SH("bbctl adhoc start --scratch --name old --memory 320MiB --mount-point /old; echo early >early");

    ADM_adhoc_storage_t clash = storage("old", context(ADM_ADHOC_MODE_SEPARATE_NEW, 0, false), 1);
    CHECK(ADM_deploy_adhoc_storage(server, clash, NULL) == ADM_EEXISTS);
    OK(ADM_remove_adhoc_storage(server, clash));

    it = storage("old", with, 0);
    begin_job(10, NULL, needs(route("early", "/old/out/a"), route("old:/out", "flushed"), NULL, it));
    SH("await cmp -s early flushed/a; BB_INSTANCE=old bbctl cp early bb:/out/b");
    OK(ADM_remove_job(server, job));
    OK(ADM_remove_adhoc_storage(server, it));
    SH("cmp early flushed/b; same $(names) old");

    /* The protocol "adhoc" selects the instance, and its queue. */
    server = OWN(server, ADM_server_create("adhoc", "old"));
    OK(copy("bb:/out/b", "direct"));
    SH("cmp early direct");
    it = OWN(adhoc_storage, ADM_adhoc_storage_create(
        "old", ADM_ADHOC_STORAGE_GEKKOFS, 0, context(ADM_ADHOC_MODE_SEPARATE_NEW, 0, false), NULL));
    OK(ADM_terminate_adhoc_storage(server, it));
    SH("[[ -z $(names) ]]");
}

/* The instance holds the queue, as it does without a site's cluster. */
static void own_queue(void)
{
    server = OWN(server, ADM_server_create("adhoc", "alone"));
    ADM_adhoc_storage_t it = storage("alone", context(ADM_ADHOC_MODE_SEPARATE_NEW, 0, false), 1);
    SH("echo data >given");
    begin_job(3, NULL, needs(route("given", "alone:/f"), route("alone:/f", "taken"), NULL, it));
    OK(ADM_deploy_adhoc_storage(server, it, NULL));
    OK(ADM_remove_adhoc_storage(server, it));
    OK(ADM_remove_job(server, job));
    SH("cmp given taken; [[ -z $(names) ]]");
}

/* The instance ends after a minute, and saves the output first. */
static void walltime(void)
{
    ADM_adhoc_storage_t it = storage("brief", context(ADM_ADHOC_MODE_SEPARATE_NEW, 1, false), 1);
    OK(ADM_deploy_adhoc_storage(server, it, NULL));
    begin_job(7, NULL, needs(NULL, route("brief:/out", "saved"), NULL, it));
    SH("echo result | BB_INSTANCE=brief bbctl cp - bb:/out");
    SH("has_ended() { [[ -z $(names) ]]; }; await has_ended; grep -q result saved");
    OK(ADM_terminate_adhoc_storage(server, it));
    OK(ADM_remove_job(server, job));
    OK(ADM_remove_adhoc_storage(server, it));
}

static ADM_pfs_context_t mounted_at(const char *variable)
{
    return OWN(pfs_context, ADM_pfs_context_create(getenv(variable)));
}

static void file_systems(void)
{
    ADM_pfs_storage_t pfs, twice;
    OK(ADM_register_pfs_storage(server, "gpfs", ADM_PFS_STORAGE_GPFS, mounted_at("HOME"), &pfs));
    OWN(pfs_storage, pfs);
    CHECK(ADM_register_pfs_storage(server, "gpfs", ADM_PFS_STORAGE_GPFS, mounted_at("HOME"),
                                   &twice) == ADM_EEXISTS);
    SH("echo data >on-pfs");
    OK(copy("gpfs:/on-pfs", "bb:/dirty"));
    /* The data of this file is only in the buffer. */
    OK(ADM_update_pfs_storage(server, pfs, mounted_at("IM_CLIENT_BFS_PATH")));
    OK(copy("gpfs:/dirty", "clean"));
    SH("cmp on-pfs clean");
    OK(ADM_remove_pfs_storage(server, pfs));
    CHECK(copy("gpfs:/dirty", "clean") && ADM_remove_pfs_storage(server, pfs) == ADM_ENOENT);
}

int main(int count, char **words)
{
    const struct test_case cases[] = {CASE(life_cycle), CASE(staging),  CASE(resizing),
                                      CASE(existing),   CASE(walltime), CASE(file_systems),
                                      CASE(own_queue),  CASE(long_names)};
    return count < 2 || run_cases(cases, COUNT(cases), words + 1);
}
