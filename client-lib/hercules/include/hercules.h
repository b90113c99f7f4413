/* Attached deployment in the interface of Hercules, on Burstbay. See imss.h. */
#ifndef BB_HERCULES_H
#define BB_HERCULES_H

#include "imss.h"

#define KB 1024
#define GB 1073741824

#ifdef __cplusplus
extern "C" {
#endif

/* Allows init_imss(ATTACHED) for instances with up to size_kib per server in all. The other
 * arguments have no effect. */
int32_t hercules_init(uint32_t rank, uint64_t size_kib, uint16_t port, int32_t deploy_metadata,
                      uint16_t metadata_port, uint64_t metadata_kib, const char *metadata_file);

/* Does CLOSE_ATTACHED for every instance that is still attached to this process. */
int32_t hercules_release(void);

#ifdef __cplusplus
}
#endif

#endif
