/* What the test programs share. Each runs the cases that its arguments name, in the working
 * directory, on the cluster in BB_SERVERS. They free everything, so that valgrind can check the library.
 */
#include <scord/scord.h>
#include <stdio.h>
#include <string.h>

#define CHECK(condition)                                                                           \
    do {                                                                                           \
        if (!(condition)) {                                                                        \
            fprintf(stderr, "%s:%d: %s\nlast error: %s\n", __FILE__, __LINE__, #condition,         \
                    ADM_last_error());                                                             \
            exit(1);                                                                               \
        }                                                                                          \
    } while (0)
#define OK(call) CHECK((call) == ADM_SUCCESS)
#define FAILS(result, text, call) CHECK((call) == (result) && strstr(ADM_last_error(), text))
/* Runs a script, which has the functions of the shell tests. */
#define SH(script) CHECK(shell(script))
#define COUNT(array) (sizeof(array) / sizeof *(array))

static ADM_server_t server;
static ADM_job_t job;

/* The handles that live until the end of their case. */
static struct {
    void *handle;
    ADM_return_t (*destroy)(void *);
} owned[512];
static size_t owned_count;

static inline void *own(void *handle, void *destroy)
{
    CHECK(handle && owned_count < COUNT(owned));
    owned[owned_count].handle = handle;
    owned[owned_count++].destroy = destroy;
    return handle;
}
#define OWN(type, handle) ((ADM_##type##_t)own(handle, ADM_##type##_destroy))

static inline bool shell(const char *script)
{
    setenv("SCRIPT", script, 1);
    return system("bash -c 'source ../src/common.sh; eval \"$SCRIPT\"'") == 0;
}

static inline ADM_dataset_t dataset(const char *id)
{
    return OWN(dataset, ADM_dataset_create(id));
}

static inline ADM_dataset_route_t route(const char *source, const char *target)
{
    return OWN(dataset_route, ADM_dataset_route_create(dataset(source), dataset(target)));
}

static inline ADM_qos_limit_t limit(ADM_qos_class_t kind, uint64_t value)
{
    return OWN(qos_limit, ADM_qos_limit_create(NULL, kind, value));
}

/* Scripts find the last submitted transfer in $ID. */
static inline ADM_transfer_t submitted(ADM_transfer_t transfer)
{
    setenv("ID", ADM_transfer_get_id(OWN(transfer, transfer)), 1);
    return transfer;
}

static inline ADM_transfer_t held(const char *from, const char *to)
{
    ADM_dataset_t source = dataset(from), target = dataset(to);
    ADM_transfer_t transfer;
    OK(ADM_transfer_datasets_held(server, job, &source, 1, &target, 1, NULL, 0,
                                  ADM_MAPPING_ONE_TO_ONE, &transfer));
    return submitted(transfer);
}

static inline ADM_return_t copy(const char *from, const char *to)
{
    ADM_dataset_t source = dataset(from), target = dataset(to);
    ADM_transfer_t transfer;
    ADM_return_t result = ADM_transfer_datasets(server, job, &source, 1, &target, 1, NULL, 0,
                                                ADM_MAPPING_ONE_TO_ONE, &transfer, true);
    if (transfer)
        submitted(transfer);
    return result;
}

static inline ADM_return_t finish(ADM_transfer_t transfer)
{
    return ADM_transfer_wait(transfer, NULL, &(struct timespec){ADM_FOREVER, 0});
}

/* Registers `job`. */
static inline void begin_job(uint64_t id, ADM_job_resources_t nodes, ADM_job_requirements_t needs)
{
    OK(ADM_register_job(server, nodes, needs, id, &job));
    OWN(job, job);
}

struct test_case {
    const char *name;
    void (*run)(void);
};
#define CASE(name) {#name, name}

static inline int run_cases(const struct test_case *cases, size_t count, char **names)
{
    for (; *names; names++) {
        size_t at = 0;
        while (at < count && strcmp(cases[at].name, *names))
            at++;
        CHECK(at < count);
        server = OWN(server, ADM_server_create("tcp", NULL));
        job = NULL;
        cases[at].run();
        while (owned_count--)
            OK(owned[owned_count].destroy(owned[owned_count].handle));
        owned_count = 0;
    }
    return 0;
}
