/* The demo's job: heat DIRECTORY [STEP]
 *
 * Simulates heat flow in a plate, and continues from the checkpoint in DIRECTORY if there is one.
 * It uses only the C library, and handles no signals. After STEP it waits to be terminated, so that
 * its output is the same in every run. */
#include <err.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { SIDE = 640, STEPS = 100, CHECKPOINT_STEPS = 20 };

static struct {
    long step;
    double heat[SIDE][SIDE];
} state;

static void advance(void)
{
    static double old[SIDE][SIDE];
    memcpy(old, state.heat, sizeof old);
    for (int y = 1; y < SIDE - 1; y++)
        for (int x = 1; x < SIDE - 1; x++)
            state.heat[y][x] = (old[y - 1][x] + old[y + 1][x] + old[y][x - 1] + old[y][x + 1]) / 4;
    state.step++;
}

static void save(void)
{
    FILE *file = fopen("checkpoint.new", "w");
    if (!file || fwrite(&state, sizeof state, 1, file) != 1 || fclose(file) ||
        rename("checkpoint.new", "checkpoint"))
        err(1, "cannot write the checkpoint");
}

static void restore(void)
{
    FILE *file = fopen("checkpoint", "r");
    if (!file && errno == ENOENT) {
        for (int at = 0; at < SIDE * SIDE; at++)
            state.heat[at / SIDE][at % SIDE] = 1000 * drand48();
    } else if (!file || fread(&state, sizeof state, 1, file) != 1 || fclose(file)) {
        err(1, "cannot read the checkpoint");
    }
}

int main(int count, char **words)
{
    if (count < 2)
        errx(2, "usage: heat DIRECTORY [STEP]");
    if (chdir(words[1]))
        err(1, "%s", words[1]);
    restore();
    /* `profiles` gets the middle row of every step. A restart drops those after the checkpoint. */
    const double *row = state.heat[SIDE / 2];
    FILE *log = fopen("log", "a"), *profiles = fopen("profiles", state.step ? "r+" : "w");
    if (!log || !profiles || ftruncate(fileno(profiles), state.step * sizeof *state.heat) ||
        fseek(profiles, 0, SEEK_END))
        err(1, "cannot open the output");
    fprintf(log, "starting after step %ld\n", state.step);
    printf("ran from step %ld", state.step);
    while (state.step < STEPS) {
        advance();
        fprintf(log, "step %ld: %.9f degrees in the centre\n", state.step, row[SIDE / 2]);
        if (fwrite(row, sizeof *row, SIDE, profiles) != SIDE || fflush(profiles) || fflush(log))
            err(1, "cannot write the output");
        if (state.step % CHECKPOINT_STEPS == 0) {
            if (fsync(fileno(profiles)))
                err(1, "cannot write the output");
            save();
        }
        if (count > 2 && state.step == atol(words[2]))
            break;
    }
    printf(" to step %ld\n", state.step);
    fflush(stdout);
    if (state.step < STEPS)
        pause();
    if (fclose(log) || fclose(profiles))
        err(1, "cannot write the output");
    return 0;
}
