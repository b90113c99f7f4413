/* GNU ld script. Unlike a link, it cannot be loaded by a program that was built for scord itself. */
INPUT(libbb_admire.so.1)
