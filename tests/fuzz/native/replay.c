/* replay.c - runs a fuzz target without libFuzzer, on the files that are named on the command line. It serves other
 * compilers, debuggers, and the test that replays the seeds. */
#include "fuzz.h"

int main(int argc, char **argv)
{
    static uint8_t data[1 << 20];
    for (int i = 1; i < argc; i++) {
        FILE *file = fopen(argv[i], "rb");
        if (!file) {
            perror(argv[i]);
            return 1;
        }
        const size_t size = fread(data, 1, sizeof data, file);
        fclose(file);
        fprintf(stderr, "%s\n", argv[i]); /* after a crash, the last name printed is the input that failed */
        LLVMFuzzerTestOneInput(data, size);
    }
    return 0;
}
