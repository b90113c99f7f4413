// Uses the default arguments that C++ gets, and exits without releasing its attached instance.
// Usage: single HOSTFILE
#include <cassert>
#include <vector>

#include <hercules.h>

int main(int argc, char **argv) {
    assert(argc == 2);
    assert(hercules_init(0, 64 * KB, 5555, 1, 5569, KB, "metadata") == 0);
    assert(stat_init(argv[1], 5569, 1, 0) == 0);
    assert(init_imss("imss://", argv[1], argv[1], 1, 5555, 64 * KB, ATTACHED, nullptr, 5569) == 0);
    int dataset = create_dataset("imss://data", "RR", 2, 1, NONE);
    std::vector<char> written(KB, 'x'), read(KB);
    assert(set_data(dataset, 1, written.data()) == 0);
    assert(get_data(dataset, 1, read.data()) == 0 && read == written);
}
