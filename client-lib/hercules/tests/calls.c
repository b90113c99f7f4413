/* Checks the effect of each call of Hercules, as other ranks and `bbctl adhoc status` see it.
 * Usage: mpirun -n 3 calls HOSTFILE. The file has one host, or the three hosts of the ranks. */
#include <errno.h>
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <hercules.h>

#define CHECK(condition) check(condition, #condition, __LINE__)
#define REFUSED(call, number) CHECK((call) == -1 && errno == (number))

enum { SERVERS = 3, PORT = 5569, SERVER_KIB = 128 * KB, BLOCKS = 24, BLOCK_KIB = 256 };
enum { BLOCK_BYTES = BLOCK_KIB * KB, DATASET_BYTES = BLOCKS * BLOCK_BYTES };

static int rank, ranks;
static const char *hosts;
static char expected[BLOCK_BYTES], found[BLOCK_BYTES];

static void check(int holds, const char *text, int line) {
    if (!holds) {
        fprintf(stderr, "rank %d, line %d: %s (%s)\n", rank, line, text, strerror(errno));
        exit(1);
    }
}

/* MPI_Barrier spins, and would take the cores from the servers. */
static void barrier(void) {
    MPI_Request request;
    MPI_Ibarrier(MPI_COMM_WORLD, &request);
    for (int done = 0; !done; usleep(2000))
        MPI_Test(&request, &done, MPI_STATUS_IGNORE);
}

/* The sum of a jq expression over the servers of the only instance. */
static long sum(const char *expression) {
    char command[300];
    long total;
    snprintf(command, sizeof command,
             "bbctl adhoc status --json | jq --arg own $(uname -n) '[0, (.servers[] | %s)] | add'",
             expression);
    FILE *output = popen(command, "r");
    CHECK(output && fscanf(output, "%ld", &total) == 1 && pclose(output) == 0);
    return total;
}

static const char *pattern(int block) {
    for (int at = 0; at < BLOCK_BYTES; at++)
        expected[at] = (char)(at % 251 + block);
    return expected;
}

static void verify(int dataset) {
    for (int block = 0; block < BLOCKS; block++)
        CHECK(get_data(dataset, block, found) == 0 && !memcmp(found, pattern(block), BLOCK_BYTES));
}

static void store(const char *uri, const char *policy, int copies) {
    int dataset = create_dataset(uri, policy, BLOCKS, BLOCK_KIB, copies, SERVERS);
    for (int block = 0; block < BLOCKS; block++)
        CHECK(set_data(dataset, block, pattern(block), 0, 0) == 0);
    CHECK(release_dataset(dataset) == 0);
    REFUSED(get_data(dataset, 0, found), EBADF);
}

static void share(const char *policy) {
    char uri[URI_];
    snprintf(uri, sizeof uri, "imss://shared/%s", policy);
    if (rank == 0) {
        CHECK(get_type(uri) == 0);
        REFUSED(open_dataset(uri), ENOENT);
        CHECK(create_dataset(uri, policy, BLOCKS, BLOCK_KIB, NONE, SERVERS) > 0);
    }
    barrier();
    CHECK(get_type(uri) == 2);
    REFUSED(create_dataset(uri, policy, 1, 1, NONE, 1), EEXIST);
    int dataset = open_dataset(uri);
    CHECK(get_data(dataset, 1, found) == 0 && found[1] == 0);
    REFUSED(get_data(dataset, BLOCKS, found), EINVAL);
    REFUSED(set_data(dataset, 0, found, BLOCK_BYTES, 1), EINVAL);
    barrier();
    for (int block = rank; block < BLOCKS; block += ranks) {
        CHECK(set_data(dataset, block, pattern(block) + 100, 0, 100) == 0);
        CHECK(set_data(dataset, block, expected, 100, 0) == 0);
    }
    barrier();
    verify(dataset);
    CHECK(release_dataset(dataset) == 0);
}

static void attached(void) {
    CHECK(hercules_init(rank, SERVER_KIB, 5555, rank == 0, PORT, KB, "metadata") == 0);
    REFUSED(init_imss("imss://", hosts, hosts, SERVERS, 5555, GB, ATTACHED, NULL, PORT), ENOMEM);
    CHECK(init_imss("imss://", hosts, hosts, SERVERS, 5555, SERVER_KIB, ATTACHED, NULL, PORT) == 0);
    CHECK(get_type("imss://") == 1 && open_imss("imss://") == -2);
    if (rank == 1) {
        CHECK(sum("1") == SERVERS && sum(".capacity_bytes") >= 1024L * SERVERS * SERVER_KIB);
        store("imss://local", "LOCAL", NONE);
        CHECK(sum("select(.host == $own) | .used_bytes") >= DATASET_BYTES);
        CHECK(sum("select(.host != $own) | .used_bytes") == 0);
        REFUSED(create_dataset("imss://wrong", "BEST", 1, 1, NONE, 1), EINVAL);
    }
    barrier();
    verify(open_dataset("imss://local"));
    const char *policies[] = {"RR", "BUCKETS", "HASH", "CRC16b", "CRC64b", "LOCAL"};
    for (int at = 0; at < 6; at++)
        share(policies[at]);
    CHECK(sum("select(.used_bytes > 0) | 1") == SERVERS);
    /* The instance outlives all but its last process. */
    if (rank != 2)
        CHECK(release_imss("imss://", CLOSE_ATTACHED) == 0);
    barrier();
    if (rank == 2)
        verify(open_dataset("imss://shared/RR"));
    CHECK(hercules_release() == 0);
    barrier();
    CHECK(get_type("imss://") == 0);
}

static void detached(void) {
    const char *uri = "imss://kept";
    if (rank == 0) {
        REFUSED(open_imss(uri), ENOENT);
        CHECK(init_imss(uri, hosts, hosts, SERVERS, 5555, SERVER_KIB, DETACHED, "server", PORT) == 0);
        store("imss://kept/twice", "RR", DRM);
        CHECK(sum(".used_bytes") / DATASET_BYTES == 2);
        store("imss://kept/thrice", "RR", TRM);
        CHECK(sum(".used_bytes") / DATASET_BYTES == 5);
        CHECK(system("BB_INSTANCE=$(bbctl adhoc status --json | jq -r .name) bbctl rm /twice") == 0);
        CHECK(get_type("imss://kept/twice") == 0);
        store("imss://kept/twice", "RR", DRM);
        CHECK(release_imss(uri, DISCONNECT) == 0);
        REFUSED(open_dataset("imss://kept/twice"), ENOENT);
        CHECK(system("kill -KILL $(bbctl adhoc status --json | jq .servers[0].agent_pid)") == 0);
    }
    barrier();
    CHECK(get_type(uri) == 1 && open_imss(uri) == 0);
    verify(open_dataset("imss://kept/twice"));
    verify(open_dataset("imss://kept/thrice"));
    if (rank != 1)
        CHECK(release_imss(uri, DISCONNECT) == 0);
    barrier();
    if (rank == 1)
        CHECK(release_imss(uri, CLOSE_DETACHED) == 0);
    barrier();
    CHECK(get_type(uri) == 0);
}

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    CHECK(argc == 2 && ranks == SERVERS);
    hosts = argv[1];
    REFUSED(open_imss("imss://"), ENOTCONN);
    CHECK(stat_init(hosts, PORT, 1, rank) == 0);
    attached();
    detached();
    CHECK(stat_release() == 0);
    REFUSED(open_imss("imss://"), ENOTCONN);
    if (rank == 0)
        printf("%d ranks\n", ranks);
    /* MPICH over UCX can hang if one rank closes its connections while another still uses them. */
    MPI_Barrier(MPI_COMM_WORLD);
    sleep(1);
    return MPI_Finalize();
}
