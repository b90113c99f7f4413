/* Writes the file argv[1] with MPI-IO in each way, and lets every rank verify another's data. */
#include <mpi.h>

#include "check.h"

#define OK(call) CHECK((call) == MPI_SUCCESS)

/* Ints per record: 47,008 bytes, as in IO500's hard write. */
enum { RECORD = 11752, RECORDS = 8, COUNT = RECORD * RECORDS };
enum way { INDEPENDENT, NONBLOCKING, STRIDED, COLLECTIVE, WAYS };

static int rank, ranks, data[COUNT];

/* Each int of the file has its own index as its value. */
static int index_of(enum way way, int owner, int i)
{
    return ((way * RECORDS + i / RECORD) * ranks + owner) * RECORD + i % RECORD;
}

static void transfer(MPI_File file, enum way way, int owner, int writes)
{
    MPI_Datatype records = MPI_INT;
    MPI_Offset start = 0;
    if (way >= STRIDED) {
        OK(MPI_Type_vector(RECORDS, RECORD, RECORD * ranks, MPI_INT, &records));
        OK(MPI_Type_commit(&records));
        start = (MPI_Offset)sizeof(int) * index_of(way, owner, 0);
    }
    OK(MPI_File_set_view(file, start, MPI_INT, records, "native", MPI_INFO_NULL));
    for (int i = 0; i < COUNT && way < STRIDED; i += RECORD) {
        MPI_Offset at = index_of(way, owner, i);
        MPI_Request request = MPI_REQUEST_NULL;
        if (way == NONBLOCKING && writes)
            OK(MPI_File_iwrite_at(file, at, data + i, RECORD, MPI_INT, &request));
        else if (way == NONBLOCKING)
            OK(MPI_File_iread_at(file, at, data + i, RECORD, MPI_INT, &request));
        else if (writes)
            OK(MPI_File_write_at(file, at, data + i, RECORD, MPI_INT, MPI_STATUS_IGNORE));
        else
            OK(MPI_File_read_at(file, at, data + i, RECORD, MPI_INT, MPI_STATUS_IGNORE));
        OK(MPI_Wait(&request, MPI_STATUS_IGNORE));
    }
    /* ROMIO serves a strided write by reading and rewriting the whole range under a lock. */
    if (way == STRIDED && writes)
        OK(MPI_File_write(file, data, COUNT, MPI_INT, MPI_STATUS_IGNORE));
    else if (way == STRIDED)
        OK(MPI_File_read(file, data, COUNT, MPI_INT, MPI_STATUS_IGNORE));
    else if (way == COLLECTIVE && writes)
        OK(MPI_File_write_all(file, data, COUNT, MPI_INT, MPI_STATUS_IGNORE));
    else if (way == COLLECTIVE)
        OK(MPI_File_read_all(file, data, COUNT, MPI_INT, MPI_STATUS_IGNORE));
}

int main(int argc, char **argv)
{
    MPI_File file;
    MPI_Offset size;
    OK(MPI_Init(&argc, &argv));
    OK(MPI_Comm_rank(MPI_COMM_WORLD, &rank));
    OK(MPI_Comm_size(MPI_COMM_WORLD, &ranks));
    OK(MPI_File_open(MPI_COMM_WORLD, argv[1], MPI_MODE_CREATE | MPI_MODE_RDWR, MPI_INFO_NULL, &file));
    for (enum way way = 0; way < WAYS; way++) {
        for (int i = 0; i < COUNT; i++)
            data[i] = index_of(way, rank, i);
        transfer(file, way, rank, 1);
        OK(MPI_File_sync(file));
        OK(MPI_Barrier(MPI_COMM_WORLD));
        OK(MPI_File_sync(file));
        int other = (rank + 1) % ranks;
        transfer(file, way, other, 0);
        for (int i = 0; i < COUNT; i++)
            if (data[i] != index_of(way, other, i)) {
                fprintf(stderr, "way %d: int %d of rank %d is %d\n", way, i, other, data[i]);
                return 1;
            }
    }
    OK(MPI_File_get_size(file, &size));
    CHECK(size == (MPI_Offset)sizeof data * ranks * WAYS);
    OK(MPI_File_close(&file));
    if (rank == 0)
        printf("%d ranks\n", ranks);
    return MPI_Finalize();
}
