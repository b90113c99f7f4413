/* Transfers interleaved records of a shared file, and prints MiB/s from the open to the close.
 * Usage: mpi_load EVEN_RANKS_PATH ODD_RANKS_PATH CALL RECORD_BYTES TOTAL_BYTES.
 * The calls write, collective and read use MPI-IO. A read checks the records of the next rank.
 * The calls strided and random use pwrite, the latter in a shuffled order. */
#include <fcntl.h>
#include <mpi.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

struct load {
    const char *path;
    const char *call;
    int rank;
    int ranks;
    int bytes;
    long records;
    long *record;
};

/* MPICH's own barrier spins, and would take the cores from the servers. */
static void sleeping_barrier(void)
{
    MPI_Request request;
    int is_done = 0;
    MPI_Ibarrier(MPI_COMM_WORLD, &request);
    while (MPI_Test(&request, &is_done, MPI_STATUS_IGNORE) == MPI_SUCCESS && !is_done)
        poll(NULL, 0, 1);
}

static void check(int is_ok, const char *call)
{
    if (!is_ok) {
        perror(call);
        MPI_Abort(MPI_COMM_WORLD, 1);
    }
}

static void run_mpi_io(const struct load *load)
{
    MPI_File file;
    int reads = strcmp(load->call, "read") == 0;
    int is_collective = strcmp(load->call, "collective") == 0;
    int bytes = load->bytes;
    long *record = load->record;
    long *stamp = &record[bytes / sizeof(long) - 1];
    int mode = reads ? MPI_MODE_RDONLY : MPI_MODE_CREATE | MPI_MODE_WRONLY;
    MPI_File_open(MPI_COMM_WORLD, load->path, mode, MPI_INFO_NULL, &file);
    for (long i = 0; i < load->records; i++) {
        MPI_Offset offset = (i * load->ranks + (load->rank + reads) % load->ranks) * bytes;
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
}

static void run_posix(const struct load *load)
{
    int is_random = strcmp(load->call, "random") == 0;
    long *order = calloc(load->records, sizeof(long));
    srandom(load->rank + 1);
    for (long i = 0; i < load->records; i++) {
        long other = is_random ? random() % (i + 1) : i;
        order[i] = order[other];
        order[other] = i;
    }
    int fd = open(load->path, O_CREAT | O_WRONLY, 0644);
    check(fd >= 0, "open");
    for (long i = 0; i < load->records; i++) {
        off_t offset = (order[i] * load->ranks + load->rank) * load->bytes;
        check(pwrite(fd, load->record, load->bytes, offset) == load->bytes, "pwrite");
    }
    check(fsync(fd) == 0, "fsync");
    check(close(fd) == 0, "close");
    free(order);
}

int main(int argc, char **argv)
{
    struct load load;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &load.rank);
    MPI_Comm_size(MPI_COMM_WORLD, &load.ranks);
    MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_ARE_FATAL);
    load.path = argv[1 + load.rank % 2];
    load.call = argv[3];
    load.bytes = atoi(argv[4]);
    load.records = atol(argv[5]) / load.bytes / load.ranks + 1;
    load.record = calloc(1, load.bytes);

    sleeping_barrier();
    double start = MPI_Wtime();
    if (strcmp(load.call, "strided") == 0 || strcmp(load.call, "random") == 0)
        run_posix(&load);
    else
        run_mpi_io(&load);
    sleeping_barrier();
    double mib = (double)load.records * load.ranks * load.bytes / (1 << 20);
    if (load.rank == 0)
        printf("%f\n", mib / (MPI_Wtime() - start));
    return MPI_Finalize();
}
