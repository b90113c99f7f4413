/* Helpers shared by the test programs. */
#ifndef CHECK_H
#define CHECK_H

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>

#include <bb_client.h>
#include <ime_native.h>
#include <im_client_native2.h>

/* Prints the location and the error, and exits, if the condition is false. */
#define CHECK(condition)                                                                      \
    do {                                                                                      \
        if (!(condition)) {                                                                   \
            int saved_ = errno;                                                               \
            fprintf(stderr, "%s:%d: %s does not hold (errno %d %s; %s)\n", __FILE__, __LINE__, \
                    #condition, saved_, strerror(saved_), bb_error_text());                   \
            exit(1);                                                                          \
        }                                                                                     \
    } while (0)

/* Checks that a call fails with the given errno. */
#define FAILS(call, number)                     \
    do {                                        \
        errno = 0;                              \
        CHECK((call) == -1 && errno == (number)); \
    } while (0)

static inline unsigned char pattern_byte(unsigned seed, size_t i)
{
    return (unsigned char)(i * 31 + i / 251 + seed * 97);
}

static inline void fill(void *data, size_t len, unsigned seed)
{
    unsigned char *bytes = data;
    for (size_t i = 0; i < len; i++)
        bytes[i] = pattern_byte(seed, i);
}

/* Returns the index of the first byte that differs from the pattern, or len. */
static inline size_t differs(const void *data, size_t len, unsigned seed)
{
    const unsigned char *bytes = data;
    for (size_t i = 0; i < len; i++)
        if (bytes[i] != pattern_byte(seed, i))
            return i;
    return len;
}

/* Returns a path in the test's directory (the program's first argument). */
static inline const char *name_in(const char *directory, const char *name)
{
    static _Thread_local char whole[4][PATH_MAX];
    static _Thread_local int next;
    char *out = whole[next++ & 3];
    snprintf(out, PATH_MAX, "%s/%s", directory, name);
    return out;
}

#endif
