/* Checks the consistency rules of MPI-IO with two ranks, and prints those that are broken.
 * Usage: mpi_rules PREFIX [RULE...]. Each rule uses a file whose name starts with PREFIX.
 *
 * A file consists of blocks. In the strings below, each character stands for one block. */
#include <mpi.h>

#include "check.h"

enum { BLOCK = 3000, BLOCKS_MAX = 8 };

static int rank, broken;
static const char *rule;
static char path[4096], data[BLOCK * BLOCKS_MAX];
static MPI_File file;
static MPI_Status status;
static MPI_Request request;

static void barrier(void)
{
    MPI_Barrier(MPI_COMM_WORLD);
}

static void reopen(MPI_Comm group, int mode)
{
    MPI_File_close(&file);
    barrier();
    MPI_File_open(group, path, mode, MPI_INFO_NULL, &file);
}

static void sync_barrier_sync(void)
{
    MPI_File_sync(file);
    barrier();
    MPI_File_sync(file);
}

/* Shows one block of every `stride`, from the block `first` on. */
static void view(int first, int stride)
{
    MPI_Datatype block, spaced;
    MPI_Type_contiguous(BLOCK, MPI_BYTE, &block);
    MPI_Type_create_resized(block, 0, stride * BLOCK, &spaced);
    MPI_Type_commit(&spaced);
    MPI_File_set_view(file, first * BLOCK, MPI_BYTE, spaced, "native", MPI_INFO_NULL);
    MPI_Type_free(&spaced);
    MPI_Type_free(&block);
}

/* Fills the buffer, and returns the number of bytes. */
static int fill(const char *blocks)
{
    int bytes = strlen(blocks) * BLOCK;
    for (int i = 0; i < bytes; i++)
        data[i] = blocks[i / BLOCK];
    return bytes;
}

static void put(int writer, int first, const char *blocks)
{
    if (rank == writer)
        MPI_File_write_at(file, first * BLOCK, data, fill(blocks), MPI_BYTE, &status);
}

static void put_all(const char *blocks)
{
    MPI_File_write_at_all(file, 0, data, fill(blocks), MPI_BYTE, &status);
}

static void compare(const char *blocks)
{
    for (size_t i = 0; i < strlen(blocks) * BLOCK; i++)
        if (data[i] != blocks[i / BLOCK]) {
            printf("%s: rank %d expects %s, but block %zu has %#x\n", rule, rank, blocks, i / BLOCK, data[i]);
            broken = 1;
            return;
        }
}

/* A question mark stands for a block beyond the end of the file. */
static void expect(const char *blocks)
{
    memset(data, '?', sizeof data);
    MPI_File_read_at(file, 0, data, strlen(blocks) * BLOCK, MPI_BYTE, &status);
    compare(blocks);
}

static void expect_all(const char *blocks)
{
    memset(data, '?', sizeof data);
    MPI_File_read_at_all(file, 0, data, strlen(blocks) * BLOCK, MPI_BYTE, &status);
    compare(blocks);
}

static void expect_after_close(const char *blocks)
{
    reopen(MPI_COMM_WORLD, MPI_MODE_RDONLY);
    expect(blocks);
}

/* Makes rank 1 send its buffered writes first, which is the order that loses data. Closing any
 * descriptor of the file does that. */
static void flush_rank_1(void)
{
    barrier();
    if (rank == 1)
        close(open(path, O_WRONLY));
    barrier();
}

static void gap(void)
{
    put(1, 2, "n");
    barrier();
    view(rank, 3);
    put_all("cc");
    flush_rank_1();
    expect_after_close("ccncco");
}

static void gap_write_only(void)
{
    reopen(MPI_COMM_WORLD, MPI_MODE_WRONLY);
    gap();
}

static void gap_after_sync(void)
{
    put(1, 2, "n");
    sync_barrier_sync();
    view(rank, 3);
    put_all("cc");
    expect_after_close("ccncco");
}

static void gap_nonblocking(void)
{
    put(1, 2, "n");
    barrier();
    view(rank, 3);
    MPI_File_iwrite_at_all(file, 0, data, fill("cc"), MPI_BYTE, &request);
    MPI_Wait(&request, &status);
    flush_rank_1();
    expect_after_close("ccncco");
}

/* Only rank 0 has a view with gaps, and ROMIO rewrites them in an independent call. */
static void gap_independent(void)
{
    put(1, 1, "n");
    barrier();
    view(0, rank == 0 ? 2 : 1);
    put(0, 0, "ss");
    expect_after_close("snsooo");
}

static void gap_separate_opens(void)
{
    reopen(MPI_COMM_SELF, MPI_MODE_RDWR);
    put(1, 1, "n");
    barrier();
    if (rank == 0)
        view(0, 2);
    put(0, 0, "ss");
    expect_after_close("snsooo");
}

static void overwrite(void)
{
    view(rank, 2);
    put_all("cc");
    barrier();
    put(1, 0, "n");
    flush_rank_1();
    expect_after_close("cnccoo");
}

static void synced(void)
{
    put(0, 5, "nn");
    sync_barrier_sync();
    expect("ooooonn?");
}

static void synced_nonblocking(void)
{
    MPI_File_iwrite_at(file, rank * BLOCK, data, fill("n"), MPI_BYTE, &request);
    MPI_Wait(&request, &status);
    sync_barrier_sync();
    expect("nnoooo");
}

static void own_collective_write(void)
{
    view(rank, 2);
    MPI_File_write_all_begin(file, data, fill("cc"), MPI_BYTE);
    MPI_File_write_all_end(file, data, &status);
    barrier();
    expect("cco");
}

static void own_collective_read(void)
{
    put(rank, rank, "n");
    barrier();
    view(rank, 2);
    expect_all("noo");
}

static void atomic_independent(void)
{
    MPI_File_set_atomicity(file, 1);
    put(1, 5, "nn");
    barrier();
    expect("ooooonn?");
}

static void atomic_collective_write(void)
{
    MPI_File_set_atomicity(file, 1);
    view(rank, 2);
    put_all("cc");
    barrier();
    view(0, 1);
    expect("ccccoo");
}

static void atomic_collective_read(void)
{
    MPI_File_set_atomicity(file, 1);
    view(rank, 2);
    put(1, 0, "nn");
    barrier();
    view(1 - rank, 2);
    expect_all(rank == 0 ? "nno" : "ooo");
}

static void resize(void)
{
    MPI_File_set_size(file, 2 * BLOCK);
    expect("oo?");
    sync_barrier_sync();
    put(1, 2, "n");
    sync_barrier_sync();
    MPI_Offset size;
    MPI_File_get_size(file, &size);
    CHECK(size == 3 * BLOCK);
}

static void write_after_resize(void)
{
    MPI_File_set_size(file, 0);
    put(1, 0, "nn");
    sync_barrier_sync();
    expect("nn?");
}

static void shared_pointer(void)
{
    MPI_File_write_shared(file, data, fill("s"), MPI_BYTE, &status);
    barrier();
    MPI_File_write_ordered(file, data, fill(rank == 0 ? "a" : "b"), MPI_BYTE, &status);
    sync_barrier_sync();
    expect("ssaboo");
}

static const struct {
    const char *name;
    void (*check)(void);
} RULES[] = {
#define RULE(name) {#name, name}
    RULE(gap), RULE(gap_write_only), RULE(gap_after_sync), RULE(gap_nonblocking),
    RULE(gap_independent), RULE(gap_separate_opens), RULE(overwrite), RULE(synced),
    RULE(synced_nonblocking), RULE(own_collective_write), RULE(own_collective_read),
    RULE(atomic_independent), RULE(atomic_collective_write), RULE(atomic_collective_read),
    RULE(resize), RULE(write_after_resize), RULE(shared_pointer),
};

/* Each rule starts with six old blocks, which both ranks have read. */
static void run(const char *prefix, void (*check)(void))
{
    snprintf(path, sizeof path, "%s%s", prefix, rule);
    MPI_File_open(MPI_COMM_WORLD, path, MPI_MODE_CREATE | MPI_MODE_RDWR, MPI_INFO_NULL, &file);
    put(0, 0, "oooooo");
    reopen(MPI_COMM_WORLD, MPI_MODE_RDWR);
    expect("oooooo?");
    sync_barrier_sync();
    check();
    MPI_File_close(&file);
}

/* Two opens without MPI-IO. */
static void write_without_mpi(const char *prefix)
{
    snprintf(path, sizeof path, "%sposix", prefix);
    barrier();
    CHECK(close(open(path, O_CREAT | O_RDWR, 0644)) == 0);
    barrier();
    FILE *stream = fopen(path, "w");
    CHECK(stream && fclose(stream) == 0);
}

int main(int argc, char **argv)
{
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_ARE_FATAL);
    int count = 0;
    for (size_t i = 0; i < sizeof RULES / sizeof *RULES; i++) {
        rule = RULES[i].name;
        int is_chosen = argc == 2;
        for (int word = 2; word < argc; word++)
            is_chosen |= strcmp(argv[word], rule) == 0;
        if (is_chosen) {
            run(argv[1], RULES[i].check);
            count++;
        }
    }
    if (argc > 2 && strcmp(argv[2], "posix") == 0)
        write_without_mpi(argv[1]);
    if (rank == 0)
        printf("%d rules\n", count);
    fflush(stdout);
    MPI_Finalize();
    return broken;
}
