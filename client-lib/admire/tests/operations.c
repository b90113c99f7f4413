/* Data operations: ADMIRE's interfaces 3.22 to 3.25. */
#include "check.h"

static ADM_data_operation_t define(const char *program, const char *const *arguments)
{
    ADM_data_operation_t operation;
    OK(ADM_define_data_operation(server, job, program, &operation, "never read"));
    for (; *arguments; arguments++)
        OK(ADM_data_operation_add_argument(operation, *arguments));
    return OWN(data_operation, operation);
}
#define DEFINE(program, ...) define(program, (const char *[]){__VA_ARGS__, NULL})

static void in_situ(void)
{
    ADM_data_operation_status_t status;
    SH("seq 1000 >numbers; bbctl cp numbers bb:/numbers");
    ADM_dataset_t numbers = dataset("bb:/numbers");
    FAILS(ADM_ENOENT, "no data operation",
          ADM_connect_data_operation(server, job, numbers, dataset("x"), true));

    /* An argument stays one word, and no shell reads it. */
    ADM_data_operation_t sed = DEFINE("sed", "s/^7$/it's $HOME; \"x\"/");
    OK(ADM_connect_data_operation(server, job, numbers, dataset("edited"), true));
    OK(ADM_data_operation_clear_arguments(sed));
    OK(ADM_data_operation_add_argument(sed, "2q"));
    OK(ADM_connect_data_operation(server, job, numbers, dataset("two"), true));
    OK(ADM_finalize_data_operation(server, job, sed, &status));
    CHECK(status.succeeded == 2 && status.failed == 0 && !*status.message);
    SH("grep -qx 'it.s $HOME; \"x\"' edited; seq 2 | cmp - two");

    /* Without streaming, the program gets two paths. */
    SH("printf '#!/bin/sh\\n{ id -u; tac \"$1\"; } >\"$2\"' >reverse; chmod +x reverse");
    ADM_transfer_t transfer;
    OK(ADM_start_data_operation(server, job, DEFINE("./reverse", NULL), numbers,
                                dataset("bb:/reversed"), false, &transfer));
    OK(finish(submitted(transfer)));
    SH("{ id -u; tac numbers; } | cmp - <(bbctl cat /reversed)");

    DEFINE("cat", "{input}");
    FAILS(ADM_EBADARGS, "streaming",
          ADM_connect_data_operation(server, job, numbers, dataset("x"), true));
}

static void in_transit(void)
{
    SH("mkdir results; seq 1000 >results/a.raw");
    ADM_data_operation_t gzip = DEFINE("gzip", "-c");
    OK(ADM_data_operation_set_suffixes(gzip, ".raw", ".gz"));
    ADM_transfer_t transfer = held("results", "bfs:/results");
    OK(ADM_link_transfer_to_data_operation(server, job, gzip, transfer, true));
    FAILS(ADM_EBADARGS, "held", ADM_finalize_data_operation(server, job, gzip, NULL));
    OK(ADM_release_transfer(server, job, transfer));
    OK(ADM_finalize_data_operation(server, job, gzip, NULL));
    SH("zcat $IM_CLIENT_BFS_PATH/results/a.gz | cmp - results/a.raw");
    CHECK(ADM_link_transfer_to_data_operation(server, job, gzip, transfer, true) == ADM_EEXISTS);
    transfer = held("results", "plain");
    OK(ADM_release_transfer(server, job, transfer));
    OK(finish(transfer));
    CHECK(ADM_link_transfer_to_data_operation(server, job, gzip, transfer, true) == ADM_ENOENT);
}

static void failures(void)
{
    ADM_data_operation_status_t status;
    SH("echo source >source; echo old >target");
    ADM_data_operation_t failing = DEFINE("sh", "-c", "echo partial; echo bad$((6*7)) >&2; exit 3");
    OK(ADM_connect_data_operation(server, job, dataset("source"), dataset("target"), true));
    FAILS(ADM_EOTHER, "bad42", ADM_finalize_data_operation(server, job, failing, &status));
    CHECK(status.error == ADM_EOTHER && status.failed == 1 && strstr(status.message, "bad42"));
    OK(ADM_finalize_data_operation(server, job, failing, &status));
    CHECK(status.failed == 0);

    ADM_data_operation_t hanging = DEFINE("sleep", "1000");
    OK(ADM_data_operation_set_timeout(hanging, 1));
    OK(ADM_connect_data_operation(server, job, dataset("source"), dataset("target"), true));
    FAILS(ADM_EOTHER, "sleep", ADM_finalize_data_operation(server, job, hanging, &status));
    SH("same $(<source) source; same $(<target) old");
}

int main(int count, char **words)
{
    const struct test_case cases[] = {CASE(in_situ), CASE(in_transit), CASE(failures)};
    return count < 2 || run_cases(cases, COUNT(cases), words + 1);
}
