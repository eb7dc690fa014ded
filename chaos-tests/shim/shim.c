/*
 * An LD_PRELOAD library that injects disk and clock faults into a running process.
 *
 * RAFTMQ_SHIM_CONTROL names a control file that is mapped as shared memory. The harness writes
 * fault settings to it, and this library writes counters of the injected faults. The layout is
 * documented in src/disk/shim.rs. Change both sides together, and change MAGIC when you do.
 *
 * Invariants:
 * - Without the variable, the library injects nothing.
 * - If the control file cannot be mapped, the process exits, so that no test passes without its
 *   fault.
 * - A call without an injected failure leaves errno as the real function sets it.
 * - Faked monotonic time never goes backwards.
 *
 * Not intercepted: calls that bypass the C library (static binaries, io_uring, rdtsc), stdio
 * (fwrite), mmap, and copy_file_range.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <poll.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define MAGIC 0x344d494853514d52ull /* "RMQSHIM4" */
#define SECOND_NS 1000000000ll
#define MILLION 1000000ll
#define PATH_BYTES 1024
#define TORN_READS_MAX 1000
#define SLICE_MS 5

struct clocks { int64_t realtime_offset_ns, monotonic_offset_ns, drift_ppm, drift_monotonic, anchor_ns; };

struct disk {
    uint64_t sync_delay_ms, sync_hang, sync_error, no_space, read_delay_ms, path_length;
    char path[PATH_BYTES];
};

struct counters {
    uint64_t attached, syncs_delayed, syncs_hung, syncs_failed, writes_failed, reads_delayed, clock_reads;
};

struct control {
    uint64_t magic, sequence; /* A seqlock: sequence is odd while the harness writes settings. */
    struct clocks clocks;
    struct disk disk;
    _Alignas(4096) struct counters counters;
};

static struct control *control;

/* Resolves and caches the real function that this library overrides. */
#define REAL(name) ({ \
    static void *known; \
    void *found = __atomic_load_n(&known, __ATOMIC_RELAXED); \
    if (!found) { \
        found = dlsym(RTLD_NEXT, #name); \
        __atomic_store_n(&known, found, __ATOMIC_RELAXED); \
    } \
    (__typeof__(&name))found; })

/* Like REAL, for versioned glibc symbols, where dlsym may return the obsolete version. */
#define REAL_VERSION(name, version) ({ \
    static void *known; \
    void *found = __atomic_load_n(&known, __ATOMIC_RELAXED); \
    if (!found) { \
        found = dlvsym(RTLD_NEXT, #name, version); \
        found = found ? found : dlsym(RTLD_NEXT, #name); \
        __atomic_store_n(&known, found, __ATOMIC_RELAXED); \
    } \
    (__typeof__(&name))found; })

static void count(uint64_t *counter) { __atomic_add_fetch(counter, 1, __ATOMIC_RELAXED); }
static uint64_t peek(const uint64_t *word) { return __atomic_load_n(word, __ATOMIC_RELAXED); }

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("RAFTMQ_SHIM_CONTROL");
    if (!path) return;
    int fd = open(path, O_RDWR | O_CLOEXEC);
    struct control *mapped =
        mmap(NULL, sizeof *mapped, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (fd < 0 || mapped == MAP_FAILED || mapped->magic != MAGIC) {
        fprintf(stderr, "fault shim: cannot use %s\n", path);
        _exit(97);
    }
    close(fd);
    count(&mapped->counters.attached);
    control = mapped;
}

/* Copies settings under the seqlock. Retries are bounded, in case the writer died mid-update. */
static void settings(void *to, const void *from, size_t bytes) {
    for (int tries = 0; tries < TORN_READS_MAX; tries++) {
        uint64_t before = __atomic_load_n(&control->sequence, __ATOMIC_ACQUIRE);
        for (size_t word = 0; word < bytes / 8; word++)
            ((uint64_t *)to)[word] = peek((const uint64_t *)from + word);
        __atomic_thread_fence(__ATOMIC_ACQUIRE);
        if (before % 2 == 0 && before == peek(&control->sequence)) return;
    }
}

static void pause_ms(uint64_t ms) {
    struct timespec time = {ms / 1000, ms % 1000 * MILLION};
    REAL(nanosleep)(&time, NULL);
}

/* Sleeps in short slices, so that clearing the setting interrupts a long delay. */
static void delay(uint64_t ms, const uint64_t *setting) {
    for (uint64_t waited = 0; waited < ms && peek(setting); waited += SLICE_MS)
        pause_ms(ms - waited < SLICE_MS ? ms - waited : SLICE_MS);
}

/* ---- disks ---- */

/* Returns whether the file is at or below the configured path. Sockets and pipes never are. */
static bool below(int fd, const struct disk *disk) {
    char link[32], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path);
    size_t prefix = disk->path_length;
    return length > 0 && path[0] == '/' && (size_t)length >= prefix && prefix <= PATH_BYTES
        && memcmp(path, disk->path, prefix) == 0
        && ((size_t)length == prefix || path[prefix] == '/');
}

/* Copies the disk settings, and returns whether they apply to this file. */
static bool concerns(int fd, struct disk *disk) {
    int saved = errno;
    memset(disk, 0, sizeof *disk);
    settings(disk, &control->disk, sizeof *disk);
    bool hit = below(fd, disk);
    errno = saved;
    return hit;
}

/* Injects sync delays and hangs. Returns the errno with which the sync must fail, or 0. */
static int before_sync(int fd) {
    struct disk disk;
    if (!control || !concerns(fd, &disk)) return 0;
    int saved = errno;
    struct counters *counters = &control->counters;
    if (disk.sync_delay_ms) count(&counters->syncs_delayed);
    delay(disk.sync_delay_ms, &control->disk.sync_delay_ms);
    if (disk.sync_hang) count(&counters->syncs_hung);
    while (disk.sync_hang && peek(&control->disk.sync_hang)) pause_ms(SLICE_MS);
    errno = saved;
    if (!disk.sync_error) return 0;
    count(&counters->syncs_failed);
    return EIO;
}

static int before_write(int fd) {
    struct disk disk;
    if (!control || !peek(&control->disk.no_space) || !concerns(fd, &disk)) return 0;
    count(&control->counters.writes_failed);
    return ENOSPC;
}

static void before_read(int fd) {
    struct disk disk;
    if (!control || !peek(&control->disk.read_delay_ms) || !concerns(fd, &disk)) return;
    int saved = errno;
    count(&control->counters.reads_delayed);
    delay(disk.read_delay_ms, &control->disk.read_delay_ms);
    errno = saved;
}

#define FAIL_IF(error) do { int failed = (error); if (failed) { errno = failed; return -1; } } while (0)
#define SYNC(name, declared, passed) \
    int name declared { FAIL_IF(before_sync(fd)); return REAL(name) passed; }
#define WRITE(type, name, declared, passed) \
    type name declared { FAIL_IF(before_write(fd)); return REAL(name) passed; }
#define READ(name, declared, passed) \
    ssize_t name declared { before_read(fd); return REAL(name) passed; }

SYNC(fsync, (int fd), (fd))
SYNC(fdatasync, (int fd), (fd))
SYNC(sync_file_range, (int fd, off64_t at, off64_t n, unsigned flags), (fd, at, n, flags))

WRITE(ssize_t, write, (int fd, const void *from, size_t n), (fd, from, n))
WRITE(ssize_t, pwrite, (int fd, const void *from, size_t n, off_t at), (fd, from, n, at))
WRITE(ssize_t, pwrite64, (int fd, const void *from, size_t n, off64_t at), (fd, from, n, at))
WRITE(ssize_t, writev, (int fd, const struct iovec *v, int n), (fd, v, n))
WRITE(ssize_t, pwritev, (int fd, const struct iovec *v, int n, off_t at), (fd, v, n, at))
WRITE(ssize_t, pwritev64, (int fd, const struct iovec *v, int n, off64_t at), (fd, v, n, at))
WRITE(int, fallocate, (int fd, int mode, off_t at, off_t n), (fd, mode, at, n))
WRITE(int, fallocate64, (int fd, int mode, off64_t at, off64_t n), (fd, mode, at, n))

READ(read, (int fd, void *to, size_t n), (fd, to, n))
READ(pread, (int fd, void *to, size_t n, off_t at), (fd, to, n, at))
READ(pread64, (int fd, void *to, size_t n, off64_t at), (fd, to, n, at))
READ(readv, (int fd, const struct iovec *v, int n), (fd, v, n))
READ(preadv, (int fd, const struct iovec *v, int n, off_t at), (fd, v, n, at))
READ(preadv64, (int fd, const struct iovec *v, int n, off64_t at), (fd, v, n, at))

/* ---- clocks ---- */

static int64_t as_ns(const struct timespec *time) { return time->tv_sec * SECOND_NS + time->tv_nsec; }

static struct timespec as_timespec(int64_t ns) {
    if (ns < 0) ns = 0;
    return (struct timespec){ns / SECOND_NS, ns % SECOND_NS};
}

static int64_t real_ns(clockid_t clock) {
    struct timespec time;
    REAL(clock_gettime)(clock, &time);
    return as_ns(&time);
}

/* Copies the clock settings, and returns whether any clock is faked. */
static bool faked(struct clocks *clocks) {
    memset(clocks, 0, sizeof *clocks);
    if (!control) return false;
    settings(clocks, &control->clocks, sizeof *clocks);
    return clocks->realtime_offset_ns || clocks->monotonic_offset_ns || clocks->drift_ppm;
}

static bool is_realtime(clockid_t clock) {
    return clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_TAI;
}

static bool is_monotonic(clockid_t clock) {
    return clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE
        || clock == CLOCK_MONOTONIC_RAW || clock == CLOCK_BOOTTIME;
}

static int64_t drifted(const struct clocks *clocks, int64_t now_ns) {
    return (__int128)(now_ns - clocks->anchor_ns) * clocks->drift_ppm / MILLION;
}

/* Converts `*ns` from a real reading of `clock` to the faked reading. */
static void fake(const struct clocks *clocks, clockid_t clock, int64_t *ns) {
    if (is_realtime(clock)) {
        *ns += clocks->realtime_offset_ns + drifted(clocks, real_ns(CLOCK_MONOTONIC));
    } else if (is_monotonic(clock)) {
        *ns += clocks->monotonic_offset_ns + (clocks->drift_monotonic ? drifted(clocks, *ns) : 0);
    } else {
        return;
    }
    count(&control->counters.clock_reads);
    if (clock != CLOCK_MONOTONIC) return;
    /* New settings apply slightly after their anchor was read. Clamp so time never goes back. */
    static int64_t latest_ns;
    int64_t latest = __atomic_load_n(&latest_ns, __ATOMIC_RELAXED);
    while (latest < *ns
           && !__atomic_compare_exchange_n(
               &latest_ns, &latest, *ns, true, __ATOMIC_RELAXED, __ATOMIC_RELAXED)) {
    }
    if (*ns < latest) *ns = latest;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    struct clocks clocks;
    int result = REAL(clock_gettime)(clock, time);
    if (result == 0 && faked(&clocks)) {
        int64_t ns = as_ns(time);
        fake(&clocks, clock, &ns);
        *time = as_timespec(ns);
    }
    return result;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    struct timespec now;
    if (zone) memset(zone, 0, sizeof(struct timezone));
    clock_gettime(CLOCK_REALTIME, &now);
    time->tv_sec = now.tv_sec;
    time->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *to) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (to) *to = now.tv_sec;
    return now.tv_sec;
}

/* ---- timed waits: a fast or slow clock also makes timeouts expire early or late ---- */

/* Converts a faked monotonic duration to real time, rounding up so that no timer fires early. */
static int64_t real_span(const struct clocks *clocks, int64_t span) {
    if (!clocks->drift_monotonic || !clocks->drift_ppm || span <= 0) return span;
    int64_t rate = MILLION + clocks->drift_ppm;
    return ((__int128)span * MILLION + rate - 1) / rate;
}

static struct timespec real_relative(const struct clocks *clocks, const struct timespec *time) {
    return as_timespec(real_span(clocks, as_ns(time)));
}

/* Converts a deadline on the faked clock to a deadline on the real clock. */
static struct timespec real_deadline(
    const struct clocks *clocks, clockid_t clock, const struct timespec *time) {
    int64_t now_ns = real_ns(clock), faked_ns = now_ns;
    fake(clocks, clock, &faked_ns);
    return as_timespec(now_ns + real_span(clocks, as_ns(time) - faked_ns));
}

static int real_ms(int ms) {
    struct clocks clocks;
    if (ms <= 0 || !faked(&clocks)) return ms;
    return (real_span(&clocks, ms * MILLION) + MILLION - 1) / MILLION;
}

int epoll_wait(int fd, struct epoll_event *events, int n, int ms) {
    return REAL(epoll_wait)(fd, events, n, real_ms(ms));
}

int epoll_pwait(int fd, struct epoll_event *events, int n, int ms, const sigset_t *mask) {
    return REAL(epoll_pwait)(fd, events, n, real_ms(ms), mask);
}

int poll(struct pollfd *fds, nfds_t n, int ms) { return REAL(poll)(fds, n, real_ms(ms)); }

int nanosleep(const struct timespec *time, struct timespec *rest) {
    struct clocks clocks;
    if (!faked(&clocks)) return REAL(nanosleep)(time, rest);
    struct timespec real = real_relative(&clocks, time);
    return REAL(nanosleep)(&real, rest);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *rest) {
    struct clocks clocks;
    if (!faked(&clocks)) return REAL(clock_nanosleep)(clock, flags, time, rest);
    struct timespec real = flags & TIMER_ABSTIME ? real_deadline(&clocks, clock, time)
                                                 : real_relative(&clocks, time);
    return REAL(clock_nanosleep)(clock, flags, &real, rest);
}

int pthread_cond_timedwait(
    pthread_cond_t *restrict cond, pthread_mutex_t *restrict mutex, const struct timespec *restrict time) {
    struct clocks clocks;
    struct timespec real = *time;
    if (faked(&clocks)) {
        /* The clock of `cond` cannot be queried, but only a wall-clock deadline is decades past zero. */
        bool is_wall_time = time->tv_sec > 1000 * MILLION;
        real = real_deadline(&clocks, is_wall_time ? CLOCK_REALTIME : CLOCK_MONOTONIC, time);
    }
    return REAL_VERSION(pthread_cond_timedwait, "GLIBC_2.3.2")(cond, mutex, &real);
}

int pthread_cond_clockwait(
    pthread_cond_t *restrict cond, pthread_mutex_t *restrict mutex, clockid_t clock,
    const struct timespec *restrict time) {
    struct clocks clocks;
    struct timespec real = *time;
    if (faked(&clocks)) real = real_deadline(&clocks, clock, time);
    return REAL(pthread_cond_clockwait)(cond, mutex, clock, &real);
}

/* Rust's standard library waits on futexes through syscall(), which has at most six arguments. */
typedef long system_call(long, long, long, long, long, long, long);
system_call shim_syscall __asm__("syscall");

long shim_syscall(long number, long a, long b, long c, long d, long e, long f) {
    static system_call *real;
    if (!real) real = (system_call *)dlsym(RTLD_NEXT, "syscall");
    struct clocks clocks;
    struct timespec wait;
    int operation = b & FUTEX_CMD_MASK;
    if (number == SYS_futex && d != 0 && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET)
        && faked(&clocks)) {
        clockid_t clock = b & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
        const struct timespec *time = (const struct timespec *)d;
        wait = operation == FUTEX_WAIT ? real_relative(&clocks, time)
                                       : real_deadline(&clocks, clock, time);
        d = (long)&wait;
    }
    return real(number, a, b, c, d, e, f);
}
