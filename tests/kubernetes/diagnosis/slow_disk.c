// A library for LD_PRELOAD that delays each sync while the file that SLOW_DISK names exists.
// A tracer would also delay all other system calls, so the member would seem to lack CPU time too.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int file) {
    const char *marker = getenv("SLOW_DISK");
    if (marker && access(marker, F_OK) == 0) {
        usleep(DELAY_MICROSECONDS);
    }
    return (int)syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }

int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }
