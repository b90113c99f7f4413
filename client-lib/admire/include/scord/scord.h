/* The interface of ADMIRE's I/O scheduler, on Burstbay. Link with -lscord.
 *
 * A NULL job stands for the job of the environment, unless a call says otherwise. A returned handle
 * or allocation is NULL after a failure. No call reads the arguments that `...` stands for.
 */
#ifndef SCORD_H
#define SCORD_H

#include <scord/types.h>

#define SCORD_API_VERSION "0.1.0"
#define SCORD_API_VERSION_MAJOR 0
#define SCORD_API_VERSION_MINOR 1
#define SCORD_API_VERSION_PATCH 0

#ifdef __cplusplus
extern "C" {
#endif

/* Succeeds if the user's queue replies within 15 s. */
ADM_return_t ADM_ping(ADM_server_t server);

/* ---- Jobs ---- */

/* Copies the inputs, and waits for them. If the job's storage is not deployed yet, its deployment
 * does that. The resources and the requirements may be NULL. */
ADM_return_t ADM_register_job(ADM_server_t server, ADM_job_resources_t resources,
                              ADM_job_requirements_t requirements, uint64_t slurm_id,
                              ADM_job_t *job);
/* Storage of an IN_JOB mode leaves the nodes that the job has left. If it has no nodes of its own,
 * it takes those of the job. */
ADM_return_t ADM_update_job(ADM_server_t server, ADM_job_t job, ADM_job_resources_t resources);
/* Copies the outputs, and applies the job's hints after its transfers have ended. If an output fails,
 * nothing is removed, and the call can be repeated. */
ADM_return_t ADM_remove_job(ADM_server_t server, ADM_job_t job);

/* The I/O of the job on the server's cluster. The caller frees *statistics. */
ADM_return_t ADM_get_statistics(ADM_server_t server, ADM_job_t job, ADM_job_stats_t **statistics);

/* ---- Ad hoc storage ---- */

/* Makes the name a tier in this process. It is also the name of the instance. */
ADM_return_t ADM_register_adhoc_storage(ADM_server_t server, const char *name,
                                        ADM_adhoc_storage_type_t type, ADM_adhoc_context_t context,
                                        ADM_adhoc_resources_t resources,
                                        ADM_adhoc_storage_t *storage);
/* Starts the instance, and copies the inputs of its jobs. If an input fails, the instance stays, and
 * the call can be repeated. *path is the mount point for `bbctl adhoc run`; the caller frees it. */
ADM_return_t ADM_deploy_adhoc_storage(ADM_server_t server, ADM_adhoc_storage_t storage,
                                      char **path);
/* These two replace the storage's nodes, and resize a running instance. */
ADM_return_t ADM_update_adhoc_storage(ADM_server_t server, ADM_adhoc_storage_t storage,
                                      ADM_adhoc_resources_t resources);
ADM_return_t ADM_set_io_resources(ADM_server_t server, ADM_job_t job, ADM_adhoc_storage_t storage,
                                  ADM_adhoc_resources_t resources);
/* Copies its jobs' outputs from it, waits for its transfers, and stops the instance. After a failure
 * the instance keeps running. */
ADM_return_t ADM_terminate_adhoc_storage(ADM_server_t server, ADM_adhoc_storage_t storage);
/* Terminates the storage, and frees its name. */
ADM_return_t ADM_remove_adhoc_storage(ADM_server_t server, ADM_adhoc_storage_t storage);

/* ---- Parallel file systems ---- */

/* Makes the name a tier in this process, whose root is the context's mount point. */
ADM_return_t ADM_register_pfs_storage(ADM_server_t server, const char *name,
                                      ADM_pfs_storage_type_t type, ADM_pfs_context_t context,
                                      ADM_pfs_storage_t *pfs);
ADM_return_t ADM_update_pfs_storage(ADM_server_t server, ADM_pfs_storage_t pfs,
                                    ADM_pfs_context_t context);
ADM_return_t ADM_remove_pfs_storage(ADM_server_t server, ADM_pfs_storage_t pfs);

/* ---- Transfers ---- */

/* Queues one transfer, to which the lowest limit of each class applies. With `should_wait` the result
 * is the transfer's, and *transfer is also set if it has failed. */
ADM_return_t ADM_transfer_datasets(ADM_server_t server, ADM_job_t job, ADM_dataset_t sources[],
                                   size_t source_count, ADM_dataset_t targets[],
                                   size_t target_count, ADM_qos_limit_t limits[],
                                   size_t limit_count, ADM_transfer_mapping_t mapping,
                                   ADM_transfer_t *transfer, bool should_wait);
/* The same, without waiting. */
ADM_return_t ADM_transfer_dataset(ADM_server_t server, ADM_job_t job, ADM_dataset_t sources[],
                                  size_t source_count, ADM_dataset_t targets[],
                                  size_t target_count, ADM_qos_limit_t limits[],
                                  size_t limit_count, ADM_transfer_mapping_t mapping,
                                  ADM_transfer_t *transfer);
/* The same, with a bandwidth that applies unless `limit_count` is 0. */
ADM_return_t ADM_transfer_datasets_1(ADM_server_t server, ADM_job_t job, ADM_dataset_t sources[],
                                     size_t source_count, ADM_dataset_t targets[],
                                     size_t target_count, uint64_t mib_per_second,
                                     size_t limit_count, ADM_transfer_mapping_t mapping,
                                     ADM_transfer_t *transfer, bool should_wait);

/* The position in the user's queue: 1 is next, and 0 is running. ADM_ENOENT if it is held or has
 * ended. */
ADM_return_t ADM_get_transfer_priority(ADM_server_t server, ADM_job_t job, ADM_transfer_t transfer,
                                       ADM_transfer_priority_t *priority);
/* Moves it towards the front, or back if `places` is negative. ADM_ENOENT after the start. A held
 * transfer moves when this handle releases it. */
ADM_return_t ADM_set_transfer_priority(ADM_server_t server, ADM_job_t job, ADM_transfer_t transfer,
                                       int places);
/* Returns when the transfer has stopped. Its finished files stay. */
ADM_return_t ADM_cancel_transfer(ADM_server_t server, ADM_job_t job, ADM_transfer_t transfer);
/* The held, queued and running transfers of the job, or of all the user's jobs if it is NULL. The
 * array ends with NULL. The caller destroys each entry, and frees the array. */
ADM_return_t ADM_get_pending_transfers(ADM_server_t server, ADM_job_t job,
                                       ADM_transfer_t **transfers);

/* Replaces the job's hints for a dataset. */
ADM_return_t ADM_set_dataset_information(ADM_server_t server, ADM_job_t job, ADM_dataset_t dataset,
                                         ADM_dataset_info_t info);

/* ---- Quality of service ---- */

/* Limits a transfer, or sets the user's QoS rule for a job, a node or a directory. A NULL entity
 * stands for that of the limit. */
ADM_return_t ADM_set_qos_constraints(ADM_server_t server, ADM_job_t job, ADM_qos_entity_t entity,
                                     ADM_qos_limit_t limit);
/* For each class, the lower of the user's and the administrators' limits on this entity. The array
 * ends with NULL. The caller destroys each entry, and frees the array. */
ADM_return_t ADM_get_qos_constraints(ADM_server_t server, ADM_job_t job, ADM_qos_entity_t entity,
                                     ADM_qos_limit_t **limits);

/* ---- Data operations ----
 *
 * A streaming program reads each file from standard input, and writes the result to standard output.
 * Any other gets the paths of both as its last arguments, unless an argument has {input} or {dataset}.
 */

/* A path without a slash is searched in PATH. ADM_data_operation_add_argument adds arguments. */
ADM_return_t ADM_define_data_operation(ADM_server_t server, ADM_job_t job, const char *path,
                                       ADM_data_operation_t *operation, ...);
/* Queues the job's last defined operation, to run on the input's host. */
ADM_return_t ADM_connect_data_operation(ADM_server_t server, ADM_job_t job, ADM_dataset_t input,
                                        ADM_dataset_t output, int should_stream, ...);
/* Makes a transfer run the operation on the target's host. ADM_ENOENT if the transfer has started,
 * which ADM_transfer_datasets_held prevents. */
ADM_return_t ADM_link_transfer_to_data_operation(ADM_server_t server, ADM_job_t job,
                                                 ADM_data_operation_t operation,
                                                 ADM_transfer_t transfer, int should_stream, ...);
/* Waits for the operation's runs since the last such call, and returns the first failure. `status`
 * may be NULL. */
ADM_return_t ADM_finalize_data_operation(ADM_server_t server, ADM_job_t job,
                                         ADM_data_operation_t operation,
                                         ADM_data_operation_status_t *status);

#ifdef __cplusplus
}
#endif

#endif
