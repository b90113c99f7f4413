/* Checks that ime_native.h declares the older names too. FIRST and SECOND name the headers. */
#include FIRST
#include SECOND

bool (*newer)(const char *, char *) = ime_native_is_fuse_path_and_convert;
bool (*older)(const char *, char *) = ime_client_native2_is_fuse_path_and_convert;
