/* The calls that Burstbay adds to ADMIRE's interface. The other headers include this one. */
#include <scord/types.h>

#ifndef SCORD_EXTENSIONS_H
#define SCORD_EXTENSIONS_H

#ifdef __cplusplus
extern "C" {
#endif

/* The message of this thread's last failed call. It is valid until the next one fails. */
const char *ADM_last_error(void);

/* How movers start: "srun", "ssh", or "none" for a program that runs `bbctl mover` itself. */
ADM_return_t ADM_server_set_launcher(ADM_server_t server, const char *launcher);

/* A handle for a job that need not be registered. */
ADM_job_t ADM_job_open(const char *id);

/* As ADM_get_statistics, for one step: a number, or "batch". */
ADM_return_t ADM_get_step_statistics(ADM_server_t server, ADM_job_t job, const char *step,
                                     ADM_job_stats_t **statistics);

/* ---- Transfers ---- */

/* As ADM_transfer_dataset, but the transfer does not start before ADM_release_transfer. */
ADM_return_t ADM_transfer_datasets_held(ADM_server_t server, ADM_job_t job,
                                        ADM_dataset_t sources[], size_t source_count,
                                        ADM_dataset_t targets[], size_t target_count,
                                        ADM_qos_limit_t limits[], size_t limit_count,
                                        ADM_transfer_mapping_t mapping, ADM_transfer_t *transfer);
ADM_return_t ADM_release_transfer(ADM_server_t server, ADM_job_t job, ADM_transfer_t transfer);

/* A handle for the transfer with this id, which another process may have submitted. */
ADM_return_t ADM_transfer_open(ADM_server_t server, const char *id, ADM_transfer_t *transfer);
/* The transfer continues. */
ADM_return_t ADM_transfer_destroy(ADM_transfer_t transfer);

/* The id that `bbctl ops` shows. These strings live as long as the handle. */
const char *ADM_transfer_get_id(ADM_transfer_t transfer);
/* Each target and its source, from index 0 on, and then NULL. */
const char *ADM_transfer_get_source(ADM_transfer_t transfer, size_t index);
const char *ADM_transfer_get_target(ADM_transfer_t transfer, size_t index);

ADM_qos_class_t ADM_qos_limit_get_class(ADM_qos_limit_t limit);
uint64_t ADM_qos_limit_get_value(ADM_qos_limit_t limit);

/* ---- Hints ---- */

typedef enum { ADM_LIFESPAN_TEMPORARY, ADM_LIFESPAN_PERSISTENT } ADM_lifespan_t;
typedef enum { ADM_USAGE_INPUT, ADM_USAGE_OUTPUT, ADM_USAGE_INOUT } ADM_usage_t;
typedef enum {
    ADM_ACCESS_READ,
    ADM_ACCESS_WRITE,
    ADM_ACCESS_READ_WRITE,
    ADM_ACCESS_READ_MODIFY_WRITE
} ADM_access_t;

ADM_return_t ADM_dataset_info_set_lifespan(ADM_dataset_info_t info, ADM_lifespan_t lifespan);
ADM_return_t ADM_dataset_info_set_usage(ADM_dataset_info_t info, ADM_usage_t usage);
ADM_return_t ADM_dataset_info_set_access(ADM_dataset_info_t info, ADM_access_t access);
ADM_return_t ADM_dataset_info_set_shared(ADM_dataset_info_t info, bool is_shared);

/* ---- Ad hoc storage: call these before the registration ---- */

/* Sets an option of `bbctl adhoc start`: "backing", "capacity", "directory", "files", "geometry",
 * "launcher", "memory", "mount-point", "net-if" or "placement". The deployment checks the value. */
ADM_return_t ADM_adhoc_context_set_option(ADM_adhoc_context_t context, const char *name,
                                          const char *value);
/* The pause between background flushes. `should_flush` sets 30 s, and 0 turns them off. */
ADM_return_t ADM_adhoc_context_set_flush_interval(ADM_adhoc_context_t context, uint32_t seconds);

/* ---- Data operations: a change applies to later runs ---- */

/* Appends one word. No shell reads it, but {input}, {dataset} and {output} are replaced. */
ADM_return_t ADM_data_operation_add_argument(ADM_data_operation_t operation, const char *word);
/* Keeps only the program. */
ADM_return_t ADM_data_operation_clear_arguments(ADM_data_operation_t operation);
/* The suffix to remove from the names of a tree's files, and the one to append. Each may be NULL. */
ADM_return_t ADM_data_operation_set_suffixes(ADM_data_operation_t operation, const char *removed,
                                             const char *appended);
/* Kills a program that makes no progress for this long. 0 selects the default of ten minutes. */
ADM_return_t ADM_data_operation_set_timeout(ADM_data_operation_t operation, uint32_t seconds);

/* As ADM_connect_data_operation, but it names the operation and returns the transfer that runs it. */
ADM_return_t ADM_start_data_operation(ADM_server_t server, ADM_job_t job,
                                      ADM_data_operation_t operation, ADM_dataset_t input,
                                      ADM_dataset_t output, int should_stream,
                                      ADM_transfer_t *transfer);

#ifdef __cplusplus
}
#endif

#endif
