/* An MPI program with the usual mistakes. The last rank writes a checkpoint alone. */
#include <assert.h>
#include <fcntl.h>
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

static char data[1 << 20];

int main(int count, char **words)
{
    int rank, ranks, fd = open("early", O_WRONLY | O_CREAT, 0600);
    assert(write(fd, data, 1) == 1);
    MPI_Init(&count, &words);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);

    for (int at = 0; at < 1000; at++) {
        char name[32];
        snprintf(name, sizeof name, "modules/%d.so", at % 50);
        assert(access(name, R_OK) == -1);
    }
    fd = open("strided", O_RDWR | O_CREAT, 0600);
    for (int at = 0; at < 300; at++) {
        assert(pwrite(fd, data, 1000, (at * ranks + rank) * 4096) == 1000);
        usleep(100 * (rank + 1));
    }
    MPI_Barrier(MPI_COMM_WORLD);
    for (int round = 0; round < 3; round++)
        for (int at = 0; pread(fd, data, 1 << 16, at << 16) > 0; at++)
            usleep(200);
    if (rank == ranks - 1) {
        fd = open("checkpoint", O_WRONLY | O_CREAT | O_TRUNC, 0600);
        for (int at = 0; at < 48; at++)
            assert(write(fd, data, sizeof data) == sizeof data);
        assert(fsync(fd) == 0);
    }
    return MPI_Finalize();
}
