/* Writes the file argv[1] with parallel HDF5. Of every four columns, one is written independently,
 * two are written collectively by the two ranks, and one keeps the fill value. */
#include <hdf5.h>

#include "check.h"

#define OK(call) CHECK((call) >= 0)

enum { ROWS = 8, COLUMNS = 64, FILL = -7, COUNT = ROWS * COLUMNS / 4 };

static void write_columns(hid_t set, int first, int value, hid_t transfer)
{
    int values[COUNT];
    for (int i = 0; i < COUNT; i++)
        values[i] = value;
    hid_t memory = H5Screate_simple(1, (hsize_t[]){COUNT}, NULL);
    hid_t columns = H5Dget_space(set);
    OK(H5Sselect_hyperslab(columns, H5S_SELECT_SET, (hsize_t[]){0, first}, (hsize_t[]){1, 4},
                           (hsize_t[]){ROWS, COLUMNS / 4}, NULL));
    OK(H5Dwrite(set, H5T_NATIVE_INT, memory, columns, transfer, values));
}

static void write_set(hid_t file, const char *name, hid_t layout, int rank)
{
    hid_t space = H5Screate_simple(2, (hsize_t[]){ROWS, COLUMNS}, NULL);
    hid_t set = H5Dcreate2(file, name, H5T_NATIVE_INT, space, H5P_DEFAULT, layout, H5P_DEFAULT);
    hid_t collective = H5Pcreate(H5P_DATASET_XFER);
    OK(H5Pset_dxpl_mpio(collective, H5FD_MPIO_COLLECTIVE));
    if (rank == 1)
        write_columns(set, 2, 12, H5P_DEFAULT);
    MPI_Barrier(MPI_COMM_WORLD);
    write_columns(set, rank, 10 + rank, collective);
    OK(H5Fflush(file, H5F_SCOPE_GLOBAL));
    MPI_Barrier(MPI_COMM_WORLD);
    OK(H5Fflush(file, H5F_SCOPE_GLOBAL));
    int all[ROWS * COLUMNS];
    OK(H5Dread(set, H5T_NATIVE_INT, H5S_ALL, H5S_ALL, collective, all));
    for (int i = 0; i < ROWS * COLUMNS; i++)
        CHECK(all[i] == (i % 4 == 3 ? FILL : 10 + i % 4));
    OK(H5Dclose(set));
}

int main(int argc, char **argv)
{
    int rank;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    hid_t access = H5Pcreate(H5P_FILE_ACCESS);
    OK(H5Pset_fapl_mpio(access, MPI_COMM_WORLD, MPI_INFO_NULL));
    hid_t file = H5Fcreate(argv[1], H5F_ACC_TRUNC, H5P_DEFAULT, access);
    hid_t layout = H5Pcreate(H5P_DATASET_CREATE);
    /* Without times, two runs give equal files. */
    OK(H5Pset_obj_track_times(layout, 0));
    OK(H5Pset_fill_value(layout, H5T_NATIVE_INT, &(int){FILL}));
    write_set(file, "contiguous", layout, rank);
    OK(H5Pset_chunk(layout, 2, (hsize_t[]){4, 32}));
    write_set(file, "chunked", layout, rank);
    OK(H5Fclose(file));
    return MPI_Finalize();
}
