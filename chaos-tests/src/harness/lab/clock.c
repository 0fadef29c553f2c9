// Adds the seconds in a file (one int64_t) to the wall clock of each process that loads this library.
// Releases up to 0.5.0 call the vDSO directly, so the library replaces the process's own copy of that function.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#ifndef __x86_64__
#error "wrong clocks need x86-64"
#endif

static const volatile int64_t *seconds;

static int read_clock(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -errno;
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) time->tv_sec += *seconds;
    return 0;
}

__attribute__((constructor)) static void install(void) {
    const char *path = getenv("CHAOS_CLOCK");
    int file = open(path ? path : "/etc/chaos-clock", O_RDONLY);
    seconds = mmap(NULL, sizeof *seconds, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    uint8_t *function = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD), "__vdso_clock_gettime");
    if (seconds == MAP_FAILED || !function) abort();
    // The symbol may be only a relative jump, which is too short to overwrite.
    if (function[0] == 0xe9) {
        int32_t distance;
        memcpy(&distance, function + 1, sizeof distance);
        function += 5 + distance;
    }
    // movabs rax, read_clock; jmp rax
    struct __attribute__((packed)) { uint16_t load; void *target; uint16_t jump; } code = {0xb848, read_clock, 0xe0ff};
    // This fails only while a process enters a namespace whose /proc does not show it. `Machine::date` checks the result.
    int memory = open("/proc/self/mem", O_WRONLY);
    if (memory >= 0 && pwrite(memory, &code, sizeof code, (off_t)function) != sizeof code) abort();
    close(memory);
}
