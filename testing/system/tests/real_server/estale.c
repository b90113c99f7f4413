/* Preloaded into bbd. While the file $ESTALE_FLAG exists, open_by_handle_at fails with ESTALE, as it
 * does when a request to a network file system fails. Each failure appends a byte to that file. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

int open_by_handle_at(int mount, struct file_handle *handle, int flags)
{
    int (*real)(int, struct file_handle *, int) = dlsym(RTLD_NEXT, "open_by_handle_at");
    int flag = open(getenv("ESTALE_FLAG"), O_WRONLY | O_APPEND | O_CLOEXEC);
    if (flag < 0)
        return real(mount, handle, flags);
    if (write(flag, "x", 1) != 1)
        abort();
    close(flag);
    errno = ESTALE;
    return -1;
}
