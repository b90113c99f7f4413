/* Transfers interleaved records of a shared file with MPI-IO, and prints MiB/s from the open to the
 * close. Usage: mpi_load PATH write|collective|read RECORD_BYTES TOTAL_BYTES.
 * A read checks the records of the next rank. */
#include <mpi.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* MPICH's own barrier spins, and would take the cores from the servers. */
static void sleeping_barrier(void)
{
    MPI_Request request;
    int is_done = 0;
    MPI_Ibarrier(MPI_COMM_WORLD, &request);
    while (MPI_Test(&request, &is_done, MPI_STATUS_IGNORE) == MPI_SUCCESS && !is_done)
        poll(NULL, 0, 1);
}

int main(int argc, char **argv)
{
    int rank, ranks;
    MPI_File file;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_ARE_FATAL);
    int reads = strcmp(argv[2], "read") == 0;
    int is_collective = strcmp(argv[2], "collective") == 0;
    int bytes = atoi(argv[3]);
    long records = atol(argv[4]) / bytes / ranks + 1;
    long *record = calloc(1, bytes);
    long *stamp = &record[bytes / sizeof(long) - 1];

    sleeping_barrier();
    double start = MPI_Wtime();
    int mode = reads ? MPI_MODE_RDONLY : MPI_MODE_CREATE | MPI_MODE_WRONLY;
    MPI_File_open(MPI_COMM_WORLD, argv[1], mode, MPI_INFO_NULL, &file);
    for (long i = 0; i < records; i++) {
        MPI_Offset offset = (i * ranks + (rank + reads) % ranks) * bytes;
        *stamp = reads ? 0 : ~offset;
        if (reads)
            MPI_File_read_at(file, offset, record, bytes, MPI_BYTE, MPI_STATUS_IGNORE);
        else if (is_collective)
            MPI_File_write_at_all(file, offset, record, bytes, MPI_BYTE, MPI_STATUS_IGNORE);
        else
            MPI_File_write_at(file, offset, record, bytes, MPI_BYTE, MPI_STATUS_IGNORE);
        if (*stamp != ~offset) {
            fprintf(stderr, "wrong data at %ld\n", (long)offset);
            MPI_Abort(MPI_COMM_WORLD, 1);
        }
    }
    if (!reads)
        MPI_File_sync(file);
    sleeping_barrier();
    MPI_File_close(&file);
    sleeping_barrier();
    if (rank == 0)
        printf("%f\n", (double)records * ranks * bytes / (1 << 20) / (MPI_Wtime() - start));
    return MPI_Finalize();
}
