/* Preloaded into every node. Adds the seconds in the file $FAULT_CLOCKS/<hostname> to the wall clock.
 * Python and gRPC's native library must see the same time, because they pass absolute deadlines to each other.
 * The kernel's clock is unchanged, so the offset is taken off the deadlines that go there. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define FIND_REAL(name) \
    static typeof(name) *real; \
    if (!real) \
        real = dlsym(RTLD_NEXT, #name)

static volatile int64_t *offset_s = MAP_FAILED;

__attribute__((constructor)) static void map_offset(void) {
    char host[256] = "", path[4096];
    const char *directory = getenv("FAULT_CLOCKS");
    if (!directory || gethostname(host, sizeof host - 1) || !dlsym(RTLD_DEFAULT, "Py_Initialize"))
        return;
    snprintf(path, sizeof path, "%s/%s", directory, host);
    int file = open(path, O_RDONLY);
    if (file < 0)
        return;
    offset_s = mmap(NULL, sizeof *offset_s, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    FIND_REAL(clock_gettime);
    int result = real(clock, now);
    if (!result && clock == CLOCK_REALTIME && offset_s != MAP_FAILED)
        now->tv_sec += *offset_s;
    return result;
}

/* A deadline before 2001 is on the monotonic clock, and one after 2106 means never. */
static struct timespec for_kernel(struct timespec deadline) {
    if (offset_s != MAP_FAILED && deadline.tv_sec > 1000000000 && deadline.tv_sec < UINT32_MAX)
        deadline.tv_sec -= *offset_s;
    return deadline;
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    FIND_REAL(pthread_cond_timedwait);
    struct timespec converted = for_kernel(*deadline);
    return real(condition, mutex, &converted);
}

long syscall(long number, ...) {
    FIND_REAL(syscall);
    long arguments[6];
    struct timespec converted;
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++)
        arguments[i] = va_arg(list, long);
    va_end(list);
    if (number == SYS_futex && arguments[1] & FUTEX_CLOCK_REALTIME && arguments[3]) {
        converted = for_kernel(*(struct timespec *)arguments[3]);
        arguments[3] = (long)&converted;
    }
    return real(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
