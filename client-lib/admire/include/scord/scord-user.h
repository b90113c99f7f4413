/* ADMIRE's interface for applications. Link with -lscord-user.
 *
 * A source file includes either this header or <scord/scord.h>, because each has its own
 * ADM_transfer_datasets. ADM_transfer_wait and its macros are in <scord/types.h>.
 */
#ifndef SCORD_USER_H
#define SCORD_USER_H

#include <scord/types.h>

#ifdef __cplusplus
extern "C" {
#endif

ADM_return_t ADM_user_transfer_datasets(ADM_dataset_t sources[], size_t source_count,
                                        ADM_dataset_t targets[], size_t target_count,
                                        ADM_transfer_t *transfer);

/* Queues a copy of each sources[i] to targets[i], for the cluster and the job of the environment. */
static inline ADM_return_t ADM_transfer_datasets(ADM_dataset_t sources[], size_t source_count,
                                                 ADM_dataset_t targets[], size_t target_count,
                                                 ADM_transfer_t *transfer)
{
    return ADM_user_transfer_datasets(sources, source_count, targets, target_count, transfer);
}

#ifdef __cplusplus
}
#endif

#endif
