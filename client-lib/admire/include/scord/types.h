/* The types of ADMIRE's interface, and the calls that create and destroy them.
 *
 * A *_create call returns NULL after a failure, and ADM_last_error() then has the cause. It copies
 * its arguments, which the caller can destroy at once. A *_destroy call only frees memory.
 */
#ifndef SCORD_TYPES_H
#define SCORD_TYPES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <time.h>

/* Defined if the calls of <scord/extensions.h> exist. */
#define SCORD_BURSTBAY 1

#ifdef __cplusplus
extern "C" {
#endif

typedef enum {
    ADM_SUCCESS = 0,
    ADM_ESNAFU,                   /* an error in this library */
    ADM_EBADARGS,
    ADM_ENOMEM,
    ADM_EEXISTS,
    ADM_ENOENT,                   /* also: the transfer is no longer pending */
    ADM_EADHOC_BUSY,
    ADM_EADHOC_TYPE_UNSUPPORTED,
    ADM_EADHOC_DIR_CREATE_FAILED, /* never returned */
    ADM_EADHOC_DIR_EXISTS,        /* never returned */
    ADM_ESUBPROCESS_ERROR,        /* bbctl did not start, or gave no result */
    ADM_ENO_RESOURCES,
    ADM_ETIMEOUT,
    ADM_EOTHER,
    ADM_ERR_MAX = 512
} ADM_return_t;

/* A constant description of a result. */
const char *ADM_strerror(ADM_return_t result);

/* ---- Servers ---- */

typedef struct adm_server *ADM_server_t;

/* Selects a cluster, without connecting. The address is HOST[:PORT],... of its servers, and replaces
 * BB_SERVERS. A prefix such as "ofi+tcp://" is skipped. NULL and "" select the cluster that bbctl
 * would use. With the protocol "adhoc", the address is the name of an ad hoc instance. Any other
 * protocol leaves the transport to the client configuration. */
ADM_server_t ADM_server_create(const char *protocol, const char *address);
ADM_return_t ADM_server_destroy(ADM_server_t server);

/* ---- Nodes ---- */

/* An administrative node gets no server. */
typedef enum { ADM_NODE_REGULAR, ADM_NODE_ADMINISTRATIVE, ADM_NODE_INVALID } ADM_node_type_t;

typedef struct adm_node *ADM_node_t;
typedef struct adm_node_list *ADM_node_list_t;

ADM_node_t ADM_node_create(const char *host, ADM_node_type_t type);
const char *ADM_node_get_hostname(ADM_node_t node);
ADM_node_type_t ADM_node_get_type(ADM_node_t node);
ADM_return_t ADM_node_destroy(ADM_node_t node);
ADM_node_list_t ADM_node_list_create(ADM_node_t nodes[], size_t count);
ADM_return_t ADM_node_list_destroy(ADM_node_list_t list);

/* ---- Datasets ---- */

typedef struct adm_dataset *ADM_dataset_t;
typedef struct adm_dataset_list *ADM_dataset_list_t;
typedef struct adm_dataset_route *ADM_dataset_route_t;
typedef struct adm_dataset_route_list *ADM_dataset_route_list_t;
typedef struct adm_dataset_info *ADM_dataset_info_t;

/* The id is a name of `bbctl transfer`, such as "lustre:/input", or a local path. The name of a
 * registered ad hoc storage or PFS is a tier too. */
ADM_dataset_t ADM_dataset_create(const char *id);
ADM_return_t ADM_dataset_destroy(ADM_dataset_t dataset);
ADM_dataset_list_t ADM_dataset_list_create(ADM_dataset_t datasets[], size_t count);
ADM_return_t ADM_dataset_list_destroy(ADM_dataset_list_t list);
ADM_dataset_route_t ADM_dataset_route_create(ADM_dataset_t source, ADM_dataset_t target);
ADM_return_t ADM_dataset_route_destroy(ADM_dataset_route_t route);
/* An empty set of hints, for the ADM_dataset_info_set_* calls. */
ADM_dataset_info_t ADM_dataset_info_create(void);
ADM_return_t ADM_dataset_info_destroy(ADM_dataset_info_t info);

/* ---- Ad hoc storage ---- */

/* dataClay is refused. Each other type is an ad hoc instance of Burstbay. */
typedef enum {
    ADM_ADHOC_STORAGE_GEKKOFS,
    ADM_ADHOC_STORAGE_DATACLAY,
    ADM_ADHOC_STORAGE_EXPAND,
    ADM_ADHOC_STORAGE_HERCULES
} ADM_adhoc_storage_type_t;

typedef enum {
    ADM_ADHOC_MODE_IN_JOB_SHARED,    /* these two follow ADM_update_job */
    ADM_ADHOC_MODE_IN_JOB_DEDICATED,
    ADM_ADHOC_MODE_SEPARATE_NEW,
    ADM_ADHOC_MODE_SEPARATE_EXISTING /* joins the running instance of that name, and leaves it */
} ADM_adhoc_mode_t;

/* The access hint of the inputs of the storage's jobs. It is not enforced. */
typedef enum {
    ADM_ADHOC_ACCESS_RDONLY,
    ADM_ADHOC_ACCESS_WRONLY,
    ADM_ADHOC_ACCESS_RDWR
} ADM_adhoc_access_t;

typedef struct adm_adhoc_resources *ADM_adhoc_resources_t;
typedef struct adm_adhoc_context *ADM_adhoc_context_t;
typedef struct adm_adhoc_data_distribution *ADM_adhoc_data_distribution_t;
typedef struct adm_adhoc_storage *ADM_adhoc_storage_t;

/* Each regular node stands for one server, and the servers take the different hosts in turn. */
ADM_adhoc_resources_t ADM_adhoc_resources_create(ADM_node_t nodes[], size_t count);
ADM_return_t ADM_adhoc_resources_destroy(ADM_adhoc_resources_t resources);

/* The two addresses are unused, and may be NULL. The instance ends after `walltime_minutes`, unless
 * that is 0. With `should_flush`, a thread copies its jobs' outputs while they run. */
ADM_adhoc_context_t ADM_adhoc_context_create(const char *controller, const char *stager,
                                             ADM_adhoc_mode_t mode, ADM_adhoc_access_t access,
                                             uint32_t walltime_minutes, bool should_flush);
ADM_return_t ADM_adhoc_context_destroy(ADM_adhoc_context_t context);

/* Another handle for the storage with this name, which another process may have deployed. */
ADM_adhoc_storage_t ADM_adhoc_storage_create(const char *name, ADM_adhoc_storage_type_t type,
                                             uint64_t unused_id, ADM_adhoc_context_t context,
                                             ADM_adhoc_resources_t resources);
ADM_return_t ADM_adhoc_storage_destroy(ADM_adhoc_storage_t storage);

/* ---- Parallel file systems ---- */

typedef enum { ADM_PFS_STORAGE_LUSTRE, ADM_PFS_STORAGE_GPFS } ADM_pfs_storage_type_t;

typedef struct adm_pfs_context *ADM_pfs_context_t;
typedef struct adm_pfs_storage *ADM_pfs_storage_t;

ADM_pfs_context_t ADM_pfs_context_create(const char *mount_point);
ADM_return_t ADM_pfs_context_destroy(ADM_pfs_context_t context);
/* Another handle for the PFS that is registered with this name. */
ADM_pfs_storage_t ADM_pfs_storage_create(const char *name, ADM_pfs_storage_type_t type,
                                         uint64_t unused_id, ADM_pfs_context_t context);
ADM_return_t ADM_pfs_storage_destroy(ADM_pfs_storage_t pfs);

/* ---- Jobs ---- */

typedef struct adm_job *ADM_job_t;
typedef struct adm_job_resources *ADM_job_resources_t;
typedef struct adm_job_requirements *ADM_job_requirements_t;

/* One free() releases the structure and its text. */
typedef struct {
    uint64_t read_bytes;
    uint64_t written_bytes;
    const char *json; /* {"job_statistics": ...}, as `bbctl job stats --json` prints it */
} ADM_job_stats_t;

ADM_job_resources_t ADM_job_resources_create(ADM_node_t nodes[], size_t count);
ADM_return_t ADM_job_resources_destroy(ADM_job_resources_t resources);
/* An expected output is skipped if the job has not created it. The storage may be NULL. */
ADM_job_requirements_t ADM_job_requirements_create(
    ADM_dataset_route_t inputs[], size_t input_count, ADM_dataset_route_t outputs[],
    size_t output_count, ADM_dataset_route_t expected_outputs[], size_t expected_output_count,
    ADM_adhoc_storage_t storage);
ADM_return_t ADM_job_requirements_destroy(ADM_job_requirements_t requirements);
ADM_return_t ADM_job_destroy(ADM_job_t job);

/* ---- Quality of service ---- */

typedef enum {
    ADM_QOS_SCOPE_DATASET,
    ADM_QOS_SCOPE_NODE,
    ADM_QOS_SCOPE_JOB,
    ADM_QOS_SCOPE_TRANSFER
} ADM_qos_scope_t;

/* MiB per second, and operations per second. */
typedef enum { ADM_QOS_CLASS_BANDWIDTH, ADM_QOS_CLASS_IOPS } ADM_qos_class_t;

typedef struct adm_qos_entity *ADM_qos_entity_t;
typedef struct adm_qos_limit *ADM_qos_limit_t;
typedef struct adm_qos_limit_list *ADM_qos_limit_list_t;

/* `handle` is the ADM_dataset_t, ADM_node_t, ADM_job_t or ADM_transfer_t that the scope names. */
ADM_qos_entity_t ADM_qos_entity_create(ADM_qos_scope_t scope, void *handle);
ADM_return_t ADM_qos_entity_destroy(ADM_qos_entity_t entity);
/* The entity may be NULL. The value 0 means no limit. */
ADM_qos_limit_t ADM_qos_limit_create(ADM_qos_entity_t entity, ADM_qos_class_t kind, uint64_t value);
ADM_return_t ADM_qos_limit_destroy(ADM_qos_limit_t limit);
ADM_qos_limit_list_t ADM_qos_limit_list_create(ADM_qos_limit_t limits[], size_t count);
ADM_return_t ADM_qos_limit_list_destroy(ADM_qos_limit_list_t list);

/* ---- Transfers ---- */

/* ONE_TO_N copies one source to each target. The others copy sources[i] to targets[i]. */
typedef enum {
    ADM_MAPPING_ONE_TO_ONE,
    ADM_MAPPING_ONE_TO_N,
    ADM_MAPPING_N_TO_N
} ADM_transfer_mapping_t;

typedef enum {
    ADM_TRANSFER_QUEUED,
    ADM_TRANSFER_RUNNING,
    ADM_TRANSFER_FINISHED,
    ADM_TRANSFER_FAILED,
    ADM_TRANSFER_CANCELLED
} ADM_transfer_state_t;

typedef struct adm_transfer *ADM_transfer_t;
typedef int ADM_transfer_priority_t;

/* One free() releases the structure and its text. */
typedef struct adm_transfer_status {
    ADM_transfer_state_t state;
    ADM_return_t error; /* ADM_SUCCESS unless the transfer has failed or was cancelled */
    bool is_held;
    uint64_t bytes_done;
    uint64_t bytes_total;
    uint64_t files_done;
    uint64_t files_total;
    const char *message; /* the cause of a failure, with a program's error output; or "" */
} *ADM_transfer_status_t;

/* Waits until the transfer ends, or for the timeout, rounded up to seconds. A NULL timeout does not
 * wait, and one of ADM_FOREVER seconds has no limit. The result is ADM_SUCCESS if the transfer has
 * succeeded, ADM_ETIMEOUT if it is pending, and otherwise its error. `status` may be NULL; *status is
 * NULL if the state is unknown. */
ADM_return_t ADM_transfer_wait(ADM_transfer_t transfer, ADM_transfer_status_t *status,
                               struct timespec *timeout);
#define ADM_FOREVER 1000000000

static inline bool adm_status_is(ADM_transfer_status_t status, ADM_transfer_state_t state)
{
    return status && status->state == state;
}

static inline ADM_return_t adm_status_error(ADM_transfer_status_t status)
{
    return status ? status->error : ADM_EBADARGS;
}

/* A cancelled transfer counts as failed. */
#define ADM_TRANSFER_SUCCEEDED(status) adm_status_is(status, ADM_TRANSFER_FINISHED)
#define ADM_TRANSFER_FAILED(status) (adm_status_error(status) != ADM_SUCCESS)
#define ADM_TRANSFER_PENDING(status) adm_status_is(status, ADM_TRANSFER_QUEUED)
#define ADM_TRANSFER_IN_PROGRESS(status) adm_status_is(status, ADM_TRANSFER_RUNNING)
#define ADM_TRANSFER_ERROR(status) adm_status_error(status)

/* ---- Data operations ---- */

typedef struct adm_data_operation *ADM_data_operation_t;

#define ADM_DATA_OPERATION_MESSAGE_MAX 4352

typedef struct {
    ADM_return_t error; /* the result of ADM_finalize_data_operation */
    uint32_t succeeded; /* the numbers of transfers that have run the operation */
    uint32_t failed;
    char message[ADM_DATA_OPERATION_MESSAGE_MAX]; /* the first failure, with its error output */
} ADM_data_operation_status_t;

/* An operation whose first argument will be its program. */
ADM_data_operation_t ADM_data_operation_create(void);
ADM_return_t ADM_data_operation_destroy(ADM_data_operation_t operation);

#ifdef __cplusplus
}
#endif

#include <scord/extensions.h>

#endif
