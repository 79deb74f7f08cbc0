/* Preloaded into every node. Adds the seconds in the file $FAULT_CLOCKS/<hostname> to the interpreter's wall clock.
 * Native libraries keep the real time, because they pass absolute deadlines to the kernel, whose clock is unchanged. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *offset_s = MAP_FAILED;
static Dl_info interpreter;

__attribute__((constructor)) static void map_offset(void) {
    char host[256] = "", path[4096];
    const char *directory = getenv("FAULT_CLOCKS");
    if (!directory || gethostname(host, sizeof host - 1) || !dladdr(dlsym(RTLD_DEFAULT, "Py_Initialize"), &interpreter))
        return;
    snprintf(path, sizeof path, "%s/%s", directory, host);
    int file = open(path, O_RDONLY);
    if (file < 0)
        return;
    offset_s = mmap(NULL, sizeof *offset_s, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    Dl_info caller;
    if (!real)
        real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (!result && clock == CLOCK_REALTIME && offset_s != MAP_FAILED && *offset_s &&
        dladdr(__builtin_return_address(0), &caller) && caller.dli_fbase == interpreter.dli_fbase)
        now->tv_sec += *offset_s;
    return result;
}
