/* Two faults, controlled by files in PRELOAD_DIR.

   fsync and fdatasync fail with EIO in every process of a program while a file of its name exists. Each failure appends a byte to
   that file, as evidence. Nothing that was written is lost.

   The wall clock is shifted as the file "clock" says. libfaketime is unsuitable: all processes share a semaphore, which stays
   locked if its holder is killed. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define NS 1000000000

static char mark[4096];
static const volatile struct { int64_t offset_ns, since_ns, gain_percent; } *shift;

/* Before main: PostgreSQL's processes write their title over argv later. */
__attribute__((constructor)) static void remember(void) {
    const char *dir = getenv("PRELOAD_DIR");
    if (dir == NULL)
        return;
    snprintf(mark, sizeof mark, "%s/clock", dir);
    int fd = open(mark, O_RDONLY | O_CLOEXEC);
    void *mapped = mmap(NULL, sizeof *shift, PROT_READ, MAP_SHARED, fd, 0);
    if (mapped != MAP_FAILED)
        shift = mapped;
    close(fd);
    snprintf(mark, sizeof mark, "%s/%s", dir, program_invocation_short_name);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (real == NULL)
        real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (result == 0 && shift != NULL && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t ns = (int64_t)now->tv_sec * NS + now->tv_nsec;
        ns += shift->offset_ns + (ns - shift->since_ns) * shift->gain_percent / 100;
        *now = (struct timespec){ns / NS, ns % NS};
    }
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    struct timespec exact;
    int result = clock_gettime(CLOCK_REALTIME, &exact);
    *now = (struct timeval){exact.tv_sec, exact.tv_nsec / 1000};
    return result;
}

time_t time(time_t *now) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    return now == NULL ? exact.tv_sec : (*now = exact.tv_sec);
}

static int refused(void) {
    int fd = mark[0] == '\0' ? -1 : open(mark, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (fd < 0)
        return 0;
    ssize_t ignored = write(fd, "x", 1);
    (void)ignored;
    close(fd);
    return 1;
}

static int sync_as(const char *name, int fd) {
    int kept = errno;
    if (refused()) {
        errno = EIO;
        return -1;
    }
    errno = kept;
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    return real(fd);
}

int fsync(int fd) { return sync_as("fsync", fd); }
int fdatasync(int fd) { return sync_as("fdatasync", fd); }
