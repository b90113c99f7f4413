/* The main thread exits first. The other one later writes to the file in the argument. */
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

static void *work(void *path)
{
    /* Another command of the job makes the keeper look for its processes. */
    if (system("sleep 0.2; env -u BB_JOB_MOUNT bbctl run -- true; sleep 1"))
        exit(1);
    int fd = open(path, O_WRONLY | O_CREAT, 0644);
    exit(fd < 0 || write(fd, "result\n", 7) != 7 || close(fd));
}

int main(int count, char **words)
{
    pthread_t thread;
    if (count != 2 || pthread_create(&thread, NULL, work, words[1]))
        return 1;
    pthread_exit(NULL);
}
