/*
 * Simulates a simultaneous power cut on mounted file systems:
 *
 *     volume <mount point>...
 *
 * It issues the shutdown ioctl without flushing, so not even the journal is written. The exit code
 * is 1 if any ioctl fails, and 2 if the program fails before it issues any ioctl.
 *
 * Only file systems on loop devices are shut down. A path that is no longer a mount point belongs
 * to the host's file system, which must not be affected.
 */
#define _POSIX_C_SOURCE 200809L
#include <errno.h>
#include <fcntl.h>
#include <linux/ioctl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>

#define SHUTDOWN _IOR('X', 125, uint32_t)
#define WITHOUT_FLUSH 2
#define LOOP_MAJOR 7
#define PATHS_MAX 64

struct target { const char *path; int fd, error; };

static pthread_barrier_t together;

static void *act(void *argument) {
    struct target *target = argument;
    uint32_t flags = WITHOUT_FLUSH;
    pthread_barrier_wait(&together);
    if (ioctl(target->fd, SHUTDOWN, &flags) != 0) target->error = errno;
    return NULL;
}

static int refuse(const char *path, const char *why) {
    fprintf(stderr, "%s: %s\n", path, why);
    return 2;
}

int main(int argc, char **argv) {
    struct target targets[PATHS_MAX] = {0};
    pthread_t threads[PATHS_MAX];
    struct stat stat;
    int n = argc - 1, result = 0;
    if (n < 1 || n > PATHS_MAX) return refuse("volume", "expected 1 to 64 mount points");
    pthread_barrier_init(&together, NULL, n);
    for (int i = 0; i < n; i++) {
        targets[i].path = argv[i + 1];
        targets[i].fd = open(targets[i].path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
        if (targets[i].fd < 0 || fstat(targets[i].fd, &stat) != 0)
            return refuse(targets[i].path, strerror(errno));
        if (major(stat.st_dev) != LOOP_MAJOR)
            return refuse(targets[i].path, "not on a loop device; refusing to shut it down");
    }
    for (int i = 0; i < n; i++)
        if (pthread_create(&threads[i], NULL, act, &targets[i]) != 0)
            return refuse(targets[i].path, "failed to create a thread");
    for (int i = 0; i < n; i++) {
        pthread_join(threads[i], NULL);
        if (targets[i].error == 0) continue;
        refuse(targets[i].path, strerror(targets[i].error));
        result = 1;
    }
    return result;
}
