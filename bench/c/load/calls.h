#ifndef CALLS_H
#define CALLS_H

#include "load.h"

/* Returns the client library's functions for an "ime://" path, and the system calls for any
 * other. */
struct calls calls_for(const char *path, bool direct);

#endif
