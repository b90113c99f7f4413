/* Writes the file argv[1] with PnetCDF. Of every four columns, one is written independently, two are
 * written collectively by the two ranks, and one keeps the fill value. */
#include <pnetcdf.h>

#include "check.h"

#define OK(call) CHECK((call) == NC_NOERR)

enum { ROWS = 8, COLUMNS = 64, VARIABLES = 3 };

static const MPI_Offset COUNTS[] = {ROWS, COLUMNS / 4}, STRIDES[] = {1, 4};
static int values[ROWS * COLUMNS];

static const int *filled(int value)
{
    for (int i = 0; i < ROWS * COLUMNS; i++)
        values[i] = value;
    return values;
}

static void write_variable(int file, int variable, int rank)
{
    OK(ncmpi_begin_indep_data(file));
    MPI_Barrier(MPI_COMM_WORLD);
    if (rank == 1)
        OK(ncmpi_put_vars_int(file, variable, (MPI_Offset[]){0, 2}, COUNTS, STRIDES, filled(12)));
    OK(ncmpi_end_indep_data(file));
    MPI_Barrier(MPI_COMM_WORLD);
    OK(ncmpi_put_vars_int_all(file, variable, (MPI_Offset[]){0, rank}, COUNTS, STRIDES, filled(10 + rank)));
    OK(ncmpi_sync(file));
    MPI_Barrier(MPI_COMM_WORLD);
    OK(ncmpi_sync(file));
    OK(ncmpi_get_var_int_all(file, variable, values));
    for (int i = 0; i < ROWS * COLUMNS; i++)
        CHECK(values[i] == (i % 4 == 3 ? NC_FILL_INT : 10 + i % 4));
}

int main(int argc, char **argv)
{
    int rank, file, dimensions[2], variables[VARIABLES];
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    OK(ncmpi_create(MPI_COMM_WORLD, argv[1], NC_CLOBBER, MPI_INFO_NULL, &file));
    OK(ncmpi_set_fill(file, NC_FILL, NULL));
    OK(ncmpi_def_dim(file, "rows", ROWS, &dimensions[0]));
    OK(ncmpi_def_dim(file, "columns", COLUMNS, &dimensions[1]));
    for (int i = 0; i < VARIABLES; i++)
        OK(ncmpi_def_var(file, (char[]){'a' + i, 0}, NC_INT, 2, dimensions, &variables[i]));
    OK(ncmpi_enddef(file));
    for (int i = 0; i < VARIABLES; i++)
        write_variable(file, variables[i], rank);
    OK(ncmpi_close(file));
    return MPI_Finalize();
}
