/* Helpers shared by the test programs. */
#ifndef CHECK_H
#define CHECK_H

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* Prints the location and the error, and exits, if the condition is false. */
#define CHECK(condition)                                                              \
    do {                                                                              \
        if (!(condition)) {                                                           \
            fprintf(stderr, "%s:%d: %s does not hold (%m)\n", __FILE__, __LINE__, #condition); \
            _exit(1);                                                                 \
        }                                                                             \
    } while (0)

/* Checks that a call fails with the given errno. */
#define FAILS(call, number)                       \
    do {                                          \
        errno = 0;                                \
        CHECK((long)(call) == -1 && errno == (number)); \
    } while (0)

#endif
