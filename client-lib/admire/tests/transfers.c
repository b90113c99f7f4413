/* Transfers, the queue, hints, QoS and statistics. The numbers are those of ADMIRE's interfaces. */
#include "check.h"

#include <pthread.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* 3.13 */
static void mappings(void)
{
    SH("mkdir tree; echo one >tree/a; echo two >./--wait; echo three >'$(x) y'");
    OK(copy("tree", "bb:/tree"));
    SH("same $(bbctl cat /tree/a) one");

    ADM_transfer_t transfer;
    ADM_dataset_t source = dataset("bb: /tree/a"), copies[] = {dataset("c1"), dataset("bfs:/c2")};
    OK(ADM_transfer_dataset(server, job, &source, 1, copies, 2, NULL, 0, ADM_MAPPING_ONE_TO_N,
                            &transfer));
    ADM_transfer_status_t status;
    OK(ADM_transfer_wait(submitted(transfer), &status, &(struct timespec){300, 0}));
    CHECK(ADM_TRANSFER_SUCCEEDED(status) && status->bytes_done >= 4 && !*status->message);
    free(status);
    SH("cmp tree/a c1; cmp tree/a $IM_CLIENT_BFS_PATH/c2");

    ADM_dataset_t sources[] = {dataset("--wait"), dataset("$(x) y@range=1+3")};
    OK(ADM_transfer_datasets_1(server, job, sources, 2, copies, 2, 7, 1, ADM_MAPPING_N_TO_N,
                               &transfer, true));
    submitted(transfer);
    SH("same $(<c1) two; same $(<$IM_CLIENT_BFS_PATH/c2) hre;"
       "same $(bbctl ops show --json $ID | jq .transfer.limits.bandwidth) $((7 << 20))");

    OK(ADM_transfer_datasets(server, job, NULL, 0, NULL, 0, NULL, 0, ADM_MAPPING_ONE_TO_ONE,
                             &transfer, true));
    submitted(transfer);
    CHECK(copy("missing", "c1") && strstr(ADM_last_error(), "failed: cannot"));
    SH("same $(<c1) two");
}

static int priority(ADM_transfer_t transfer)
{
    ADM_transfer_priority_t position;
    OK(ADM_get_transfer_priority(server, job, transfer, &position));
    return position;
}

static size_t pending(ADM_job_t of, const char *first_target)
{
    ADM_transfer_t *list;
    size_t count = 0;
    OK(ADM_get_pending_transfers(server, of, &list));
    for (; list[count]; count++)
        OWN(transfer, list[count]);
    CHECK(!count || (strstr(ADM_transfer_get_source(list[0], 0), "/queued") &&
                     strstr(ADM_transfer_get_target(list[0], 0), first_target) &&
                     !ADM_transfer_get_target(list[0], 1)));
    free(list);
    return count;
}

/* 3.16 to 3.19 */
static void queue(void)
{
    begin_job(16, NULL, NULL);
    SH("echo data >queued");
    OK(ADM_server_set_launcher(server, "none"));
    ADM_transfer_t a = held("queued", "qa"), b = held("queued", "qb"), c = held("queued", "qc");
    int position;
    FAILS(ADM_ENOENT, "held", ADM_get_transfer_priority(server, job, c, &position));
    OK(ADM_set_transfer_priority(server, job, c, 1));
    OK(ADM_release_transfer(server, job, a));
    OK(ADM_release_transfer(server, job, c));
    CHECK(priority(c) == 1 && priority(a) == 2);
    OK(ADM_set_transfer_priority(server, job, c, -5));
    CHECK(priority(c) == 2 && priority(a) == 1);
    OK(ADM_set_transfer_priority(server, job, c, 1));
    CHECK(pending(job, "/qb") == 3 && pending(OWN(job, ADM_job_open("17")), "") == 0);

    ADM_transfer_status_t status;
    CHECK(ADM_transfer_wait(b, &status, &(struct timespec){0, 1}) == ADM_ETIMEOUT);
    CHECK(ADM_TRANSFER_PENDING(status) && status->is_held);
    free(status);
    OK(ADM_cancel_transfer(server, job, b));
    FAILS(ADM_EOTHER, "cancelled", ADM_transfer_wait(b, &status, NULL));
    CHECK(status->state == ADM_TRANSFER_CANCELLED && ADM_TRANSFER_FAILED(status));
    free(status);

    CHECK(pending(NULL, "/qc") == 2);
    SH("[[ ! -e qa ]]; bbctl mover; cmp queued qa; cmp queued qc; [[ ! -e qb ]];"
       "bbctl ops list --all --job 16 --json | jq -e '[.transfers[] | select(.state == \"done\")]"
       " | sort_by(.started_ms) | map(.routes[0].targets[0][-2:]) == [\"qc\", \"qa\"]'");
    FAILS(ADM_ENOENT, "has ended", ADM_get_transfer_priority(server, job, a, &position));
    CHECK(ADM_set_transfer_priority(server, job, a, 1) == ADM_ENOENT);

    ADM_transfer_t again;
    OK(ADM_transfer_open(server, ADM_transfer_get_id(a), &again));
    OK(finish(submitted(again)));
    CHECK(ADM_transfer_open(server, "t000000000001", &again) == ADM_ENOENT && !again);
    OK(ADM_remove_job(server, job));
}

/* The entity's limit of this class, or 0. */
static uint64_t limit_of(ADM_qos_entity_t entity, ADM_qos_class_t kind)
{
    ADM_qos_limit_t *list;
    uint64_t value = 0;
    OK(ADM_get_qos_constraints(server, job, entity, &list));
    for (ADM_qos_limit_t *at = list; *at; at++)
        if (ADM_qos_limit_get_class(OWN(qos_limit, *at)) == kind)
            value = ADM_qos_limit_get_value(*at);
    free(list);
    return value;
}

static ADM_qos_entity_t entity(ADM_qos_scope_t scope, void *handle)
{
    return OWN(qos_entity, ADM_qos_entity_create(scope, handle));
}

/* 3.13, 3.20 and 3.21 on a transfer, which would take ten minutes within its first limit. */
static void transfer_limits(void)
{
    SH("mkdir many; for n in {1..600}; do : >many/$n; done");
    ADM_dataset_t source = dataset("many"), target = dataset("more");
    ADM_qos_limit_t limits[] = {limit(ADM_QOS_CLASS_IOPS, 1), limit(ADM_QOS_CLASS_IOPS, 9000)};
    ADM_transfer_t transfer;
    OK(ADM_transfer_dataset(server, job, &source, 1, &target, 1, limits, 2, ADM_MAPPING_ONE_TO_ONE,
                            &transfer));
    ADM_qos_entity_t it = entity(ADM_QOS_SCOPE_TRANSFER, submitted(transfer));
    CHECK(limit_of(it, ADM_QOS_CLASS_IOPS) == 1 && limit_of(it, ADM_QOS_CLASS_BANDWIDTH) == 0);
    SH("await test -d more");
    ADM_transfer_status_t status;
    CHECK(ADM_transfer_wait(transfer, &status, &(struct timespec){1, 0}) == ADM_ETIMEOUT);
    CHECK(ADM_TRANSFER_IN_PROGRESS(status) && status->files_done < 200 && priority(transfer) == 0);
    free(status);
    OK(ADM_set_qos_constraints(server, job, NULL,
                               OWN(qos_limit, ADM_qos_limit_create(it, ADM_QOS_CLASS_IOPS, 0))));
    OK(ADM_transfer_wait(transfer, NULL, &(struct timespec){200, 0}));
    SH("diff -r many more");
}

/* 3.20 and 3.21 */
static void rules(void)
{
    begin_job(20, NULL, NULL);
    SH("bbctl mkdir /slow; head -c 3M /dev/urandom >large");
    char host[256];
    gethostname(host, sizeof host);
    ADM_qos_entity_t entities[] = {
        entity(ADM_QOS_SCOPE_JOB, job),
        entity(ADM_QOS_SCOPE_NODE, OWN(node, ADM_node_create(host, ADM_NODE_REGULAR))),
        entity(ADM_QOS_SCOPE_DATASET, dataset("bb:/slow/")),
    };
    for (size_t at = 0; at < COUNT(entities); at++) {
        CHECK(limit_of(entities[at], ADM_QOS_CLASS_BANDWIDTH) == 0);
        OK(ADM_set_qos_constraints(server, job, entities[at],
                                   limit(ADM_QOS_CLASS_BANDWIDTH, at + 1)));
        CHECK(limit_of(entities[at], ADM_QOS_CLASS_BANDWIDTH) == at + 1);
    }
    OK(ADM_set_qos_constraints(server, job, entities[0], limit(ADM_QOS_CLASS_IOPS, 5000)));
    CHECK(limit_of(entities[0], ADM_QOS_CLASS_IOPS) == 5000);
    SH("same \"$(bbctl qos --json | jq -r '[.rules[] | select(.owner).scope] | sort | @text')\""
       " '[\"job\",\"node\",\"path\"]'");
    SH("same \"$(bbctl qos --json | jq '[.rules[].bfs_bandwidth] | add')\" $((6 << 20))");
    /* A rule takes effect within two seconds, and a slow machine only adds time. */
    double began, deadline = now() + 60;
    do {
        began = now();
        CHECK(began < deadline);
        OK(copy("large", "bb:/slow/large"));
    } while (now() - began < 1.5);
    SH("is_throttled() { bbctl job stats --json 20 | jq -e '.job_statistics.throttled[0]'; };"
       "await is_throttled");
    for (size_t at = 0; at < COUNT(entities); at++)
        OK(ADM_set_qos_constraints(server, job, entities[at], limit(ADM_QOS_CLASS_BANDWIDTH, 0)));
    CHECK(limit_of(entities[2], ADM_QOS_CLASS_BANDWIDTH) == 0);
    FAILS(ADM_EBADARGS, "not in file",
          ADM_set_qos_constraints(server, job, entity(ADM_QOS_SCOPE_DATASET, dataset("/tmp")),
                                  limit(ADM_QOS_CLASS_IOPS, 1)));
}

/* With munge. An administrator has limited job 21 to 50 MiB/s. */
static void administrators_rule(void)
{
    ADM_qos_entity_t it = entity(ADM_QOS_SCOPE_JOB, OWN(job, ADM_job_open("21")));
    CHECK(limit_of(it, ADM_QOS_CLASS_BANDWIDTH) == 50);
    CHECK(ADM_set_qos_constraints(server, job, it, limit(ADM_QOS_CLASS_BANDWIDTH, 60)) &&
          strstr(ADM_last_error(), "tighten"));
    OK(ADM_set_qos_constraints(server, job, it, limit(ADM_QOS_CLASS_BANDWIDTH, 40)));
    CHECK(limit_of(it, ADM_QOS_CLASS_BANDWIDTH) == 40);
}

/* 3.14 */
static void hints(void)
{
    begin_job(14, NULL, NULL);
    SH("echo data >hinted; bbctl mkdir /scratch /kept; bbctl cp hinted bb:/scratch/old; sleep 1.1");
    ADM_dataset_info_t temporary = OWN(dataset_info, ADM_dataset_info_create()),
                       kept = OWN(dataset_info, ADM_dataset_info_create());
    FAILS(ADM_EBADARGS, "empty", ADM_set_dataset_information(server, job, dataset("bb:/x"), kept));
    OK(ADM_dataset_info_set_lifespan(temporary, ADM_LIFESPAN_TEMPORARY));
    OK(ADM_dataset_info_set_lifespan(kept, ADM_LIFESPAN_PERSISTENT));
    OK(ADM_dataset_info_set_usage(kept, ADM_USAGE_INOUT));
    OK(ADM_dataset_info_set_access(kept, ADM_ACCESS_READ_MODIFY_WRITE));
    OK(ADM_dataset_info_set_shared(kept, true));
    OK(ADM_set_dataset_information(server, job, dataset("bb:/scratch"), temporary));
    OK(ADM_set_dataset_information(server, job, dataset("bb:/kept"), kept));
    SH("bbctl dataset list --job 14 --json | jq -e '.datasets[].hints | select(.shared) == {shared:"
       " true, lifespan: \"persistent\", usage: \"inout\", access: \"read-modify-write\"}';"
       "sleep 1.1; bbctl cp hinted bb:/scratch/new; bbctl cp hinted bb:/kept/new");
    OK(ADM_remove_job(server, job));
    SH("same \"$(ls $IM_CLIENT_BFS_PATH/scratch)\" old; cmp hinted $IM_CLIENT_BFS_PATH/kept/new");
}

/* 3.26 */
static void statistics(void)
{
    ADM_job_stats_t *stats;
    CHECK(ADM_get_statistics(server, OWN(job, ADM_job_open("26")), &stats) == ADM_ENOENT && !stats);
    begin_job(26, NULL, NULL);
    OK(ADM_get_statistics(server, job, &stats));
    CHECK(stats->written_bytes == 0 && strstr(stats->json, "\"job_id\":\"26\""));
    free(stats);
    SH("head -c 5000 /dev/zero >counted; export SLURM_JOB_ID=26;"
       "SLURM_STEP_ID=0 bbctl cp counted bb:/counted; SLURM_STEP_ID=1 bbctl cp bb:/counted back;"
       "has_both() { bbctl job stats --json 26 | jq -e '.job_statistics.bytes[] == 5000 or halt_error'; };"
       "await has_both");
    OK(ADM_get_statistics(server, job, &stats));
    CHECK(stats->read_bytes == 5000 && stats->written_bytes == 5000);
    free(stats);
    OK(ADM_get_step_statistics(server, job, "0", &stats));
    CHECK(stats->read_bytes == 0 && stats->written_bytes == 5000);
    setenv("JSON", stats->json, 1);
    free(stats);
    SH("jq -e '.job_statistics | .job_id == \"26\" and .job_step == \"0\" and .runtime[-1:] == \"s\""
       " and (.number_of_operations.metadata | any(.type == \"create\" and .ops != \"0\"))' <<<$JSON");
    FAILS(ADM_EBADARGS, "batch", ADM_get_step_statistics(server, job, "--help", &stats));
}

static void bad_input(void)
{
    ADM_dataset_t two[] = {dataset("a"), dataset("b")}, none = NULL;
    ADM_transfer_t transfer;
#define SUBMIT(from, m, to, n, mapping)                                                            \
    ADM_transfer_dataset(server, job, from, m, to, n, NULL, 0, mapping, &transfer)
    FAILS(ADM_EBADARGS, "2 sources with 1", SUBMIT(two, 2, two, 1, ADM_MAPPING_N_TO_N));
    FAILS(ADM_EBADARGS, "one source", SUBMIT(two, 2, two, 2, ADM_MAPPING_ONE_TO_N));
    FAILS(ADM_EBADARGS, "is NULL", SUBMIT(&none, 1, two, 1, ADM_MAPPING_N_TO_N));
    FAILS(ADM_EBADARGS, "more than", SUBMIT(two, -1, two, 1, ADM_MAPPING_N_TO_N));
    FAILS(ADM_EBADARGS, "not a value", SUBMIT(two, 1, two, 1, 3));
    FAILS(ADM_EBADARGS, "slice", copy("bb:/matrix@slice([:2])", "a"));
    CHECK(copy("nowhere:/a", "a") && strstr(ADM_last_error(), "nowhere"));
    static char name[200000];
    memset(name, 'x', sizeof name - 1);
    CHECK(copy(name, "a"));
    CHECK(!ADM_dataset_create("") && !ADM_node_create("-oProxy", ADM_NODE_REGULAR));
    CHECK(!ADM_node_create("a,b", ADM_NODE_REGULAR) && !ADM_server_create("tcp", "a:port"));
    CHECK(!ADM_qos_entity_create(ADM_QOS_SCOPE_JOB, NULL) && !ADM_pfs_context_create("relative"));
    CHECK(ADM_ping(NULL) == ADM_EBADARGS && ADM_job_destroy(NULL) == ADM_EBADARGS);
    CHECK(ADM_get_pending_transfers(server, job, NULL) == ADM_EBADARGS);
    CHECK(!strcmp(ADM_strerror(ADM_ETIMEOUT), "Timed out") && ADM_strerror(ADM_ERR_MAX));
}

static void *ping(void *which)
{
    OK(ADM_ping(which));
    return NULL;
}

static volatile sig_atomic_t child_signals;

static void count_signal(int number)
{
    child_signals += number == SIGCHLD;
}

/* The program notices no child. Its threads, signals and closed streams do not disturb a call. */
static void host_program(void)
{
    char address[256];
    snprintf(address, sizeof address, "ofi+tcp://%s", getenv("BB_SERVERS"));
    ADM_server_t named = OWN(server, ADM_server_create("tcp", address));
    setenv("BB_SERVERS", "not an address", 1);
    CHECK(ADM_ping(server) != ADM_SUCCESS);
    sigaction(SIGCHLD, &(struct sigaction){.sa_handler = count_signal}, NULL);
    pthread_t threads[3];
    for (size_t at = 0; at < COUNT(threads); at++)
        CHECK(!pthread_create(&threads[at], NULL, ping, named));
    for (size_t at = 0; at < COUNT(threads); at++)
        pthread_join(threads[at], NULL);
    CHECK(!child_signals && waitpid(-1, NULL, WNOHANG | __WALL) == -1);
    setenv("BB_SERVERS", strstr(address, "//") + 2, 1);

    SH("echo data >plain");
    int output = dup(1);
    close(0);
    close(1);
    signal(SIGCHLD, SIG_IGN);
    ADM_data_operation_t cat;
    OK(ADM_define_data_operation(server, job, "cat", &cat));
    OK(ADM_connect_data_operation(server, job, dataset("plain"), dataset("same"), true));
    OK(ADM_finalize_data_operation(server, job, OWN(data_operation, cat), NULL));
    signal(SIGCHLD, SIG_DFL);
    CHECK(dup2(output, 0) == 0 && dup2(output, 1) == 1);
    SH("cmp plain same");
}

int main(int count, char **words)
{
    const struct test_case cases[] = {
        CASE(mappings), CASE(queue),      CASE(transfer_limits), CASE(administrators_rule),
        CASE(rules),    CASE(statistics), CASE(bad_input),       CASE(host_program),
        CASE(hints),
    };
    return count < 2 || run_cases(cases, COUNT(cases), words + 1);
}
