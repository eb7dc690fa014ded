/*
 * A TCP proxy on 127.0.0.1 that delays the traffic between the nodes of a benchmark.
 *
 *     delay_proxy LISTEN_PORT:TARGET_PORT...
 *
 * A line on standard input sets the round trip in microseconds, of which each direction gets half.
 * The proxy responds with the number of bytes that it has received from all connections. It exits
 * at the end of its input.
 *
 * The proxy shares its cores with the servers, so it has one thread, which wakes only when data
 * arrives or is due. It does not delay the TCP handshake, and does not keep half-closed connections.
 * It needs Linux 5.11 and glibc 2.35 for epoll_pwait2.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#define DESCRIPTORS_MAX 8192
#define EVENTS_MAX 64
#define READ_BYTES_MAX (256 << 10)
#define QUEUED_BYTES_MAX (16 << 20)
#define NEVER INT64_MAX

/* The result of one read. An empty chunk marks the end of the stream. */
struct chunk {
    struct chunk *next;
    int64_t due_us;
    size_t length, written;
    char bytes[];
};

/* A listener has only a target port. A connected socket queues the chunks to be written to it. */
static struct endpoint {
    int target_port, peer;
    uint32_t events;
    bool has_ended, is_full;
    size_t queued_bytes;
    struct chunk *first, *last;
} endpoints[DESCRIPTORS_MAX];

static int poller, highest_fd;
static int64_t one_way_us;
static size_t received_bytes;

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000ll + now.tv_nsec / 1000;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

/* A socket without events leaves the poller, which would otherwise keep reporting its hangup. */
static void watch(int fd, uint32_t events) {
    if (events == endpoints[fd].events) return;
    int operation = !events ? EPOLL_CTL_DEL : endpoints[fd].events ? EPOLL_CTL_MOD : EPOLL_CTL_ADD;
    struct epoll_event event = {.events = events, .data.fd = fd};
    if (epoll_ctl(poller, operation, fd, &event)) err(1, "cannot watch descriptor %d", fd);
    endpoints[fd].events = events;
}

static int adopt(int fd) {
    if (fd < 0) err(1, "cannot open a socket");
    if (fd >= DESCRIPTORS_MAX) errx(1, "more than %d sockets; raise DESCRIPTORS_MAX", DESCRIPTORS_MAX);
    if (fd > highest_fd) highest_fd = fd;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    return fd;
}

static void drop_first_chunk(struct endpoint *endpoint) {
    struct chunk *chunk = endpoint->first;
    endpoint->first = chunk->next;
    endpoint->queued_bytes -= chunk->length;
    free(chunk);
}

static void release(int fd) {
    while (endpoints[fd].first) drop_first_chunk(&endpoints[fd]);
    endpoints[fd] = (struct endpoint){0};
    close(fd);
}

static void disconnect(int fd) {
    release(endpoints[fd].peer);
    release(fd);
}

static void open_listener(const char *ports) {
    int fd = adopt(socket(AF_INET, SOCK_STREAM, 0));
    int port;
    if (sscanf(ports, "%d:%d", &port, &endpoints[fd].target_port) != 2)
        errx(1, "expected LISTEN_PORT:TARGET_PORT, but got %s", ports);
    struct sockaddr_in address = loopback(port);
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (bind(fd, (struct sockaddr *)&address, sizeof address) || listen(fd, SOMAXCONN))
        err(1, "cannot listen on port %d", port);
    watch(fd, EPOLLIN);
}

static void accept_connection(int listener) {
    int caller = adopt(accept(listener, NULL, NULL));
    int target = adopt(socket(AF_INET, SOCK_STREAM, 0));
    endpoints[caller].peer = target;
    endpoints[target].peer = caller;
    struct sockaddr_in address = loopback(endpoints[listener].target_port);
    if (connect(target, (struct sockaddr *)&address, sizeof address)) disconnect(caller);
}

static void read_round_trip(void) {
    char line[32];
    if (!fgets(line, sizeof line, stdin)) exit(0);
    one_way_us = atoll(line) / 2;
    printf("%zu\n", received_bytes);
    fflush(stdout);
}

static void read_chunk(int fd, int64_t arrived_us) {
    static char buffer[READ_BYTES_MAX];
    ssize_t received = recv(fd, buffer, sizeof buffer, MSG_DONTWAIT);
    if (received < 0 && errno == EAGAIN) return;
    size_t length = received < 0 ? 0 : received;
    received_bytes += length;
    endpoints[fd].has_ended = length == 0;
    struct chunk *chunk = malloc(sizeof *chunk + length);
    if (!chunk) err(1, "cannot allocate %zu bytes", length);
    *chunk = (struct chunk){.due_us = arrived_us + one_way_us, .length = length};
    memcpy(chunk->bytes, buffer, length);
    struct endpoint *peer = &endpoints[endpoints[fd].peer];
    if (peer->first) peer->last->next = chunk;
    else peer->first = chunk;
    peer->last = chunk;
    peer->queued_bytes += length;
}

/* Writes the chunks that are due, and returns the time at which the socket has more to write. */
static int64_t write_due_chunks(int fd) {
    struct endpoint *endpoint = &endpoints[fd];
    while (endpoint->first && !endpoint->is_full) {
        struct chunk *chunk = endpoint->first;
        if (chunk->due_us > now_us()) return chunk->due_us;
        ssize_t remaining = chunk->length - chunk->written;
        ssize_t sent = send(fd, chunk->bytes + chunk->written, remaining, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (chunk->length == 0) disconnect(fd);
        else if (sent < 0 && errno == EAGAIN) endpoint->is_full = true;
        /* After a failed write, the socket's next read ends the connection behind its pending data. */
        else if (sent < 0 || sent == remaining) drop_first_chunk(endpoint);
        else chunk->written += sent;
    }
    return NEVER;
}

static void watch_connections(void) {
    for (int fd = 0; fd <= highest_fd; fd++) {
        struct endpoint *endpoint = &endpoints[fd];
        if (!endpoint->peer) continue;
        bool may_read = !endpoint->has_ended && endpoints[endpoint->peer].queued_bytes < QUEUED_BYTES_MAX;
        watch(fd, (may_read ? EPOLLIN : 0) | (endpoint->is_full ? EPOLLOUT : 0));
    }
}

static void handle_events(int64_t deadline_us) {
    int64_t wait_us = deadline_us - now_us();
    if (wait_us < 0) wait_us = 0;
    struct timespec timeout = {wait_us / 1000000, wait_us % 1000000 * 1000};
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_pwait2(poller, events, EVENTS_MAX, deadline_us == NEVER ? NULL : &timeout, NULL);
    if (count < 0 && errno != EINTR) err(1, "cannot wait for events");
    int64_t arrived_us = now_us();
    for (int index = 0; index < count; index++) {
        int fd = events[index].data.fd;
        endpoints[fd].is_full = false;
        if (fd == STDIN_FILENO) read_round_trip();
        else if (endpoints[fd].target_port) accept_connection(fd);
        else if (events[index].events & EPOLLIN) read_chunk(fd, arrived_us);
    }
}

int main(int count, char **arguments) {
    /* The default timer slack would add up to 50 microseconds in each direction. */
    prctl(PR_SET_TIMERSLACK, 1);
    /* The poller would not report a line that waits in a buffer. */
    setbuf(stdin, NULL);
    poller = epoll_create1(0);
    watch(STDIN_FILENO, EPOLLIN);
    for (int index = 1; index < count; index++) open_listener(arguments[index]);
    while (true) {
        int64_t deadline_us = NEVER;
        for (int fd = 0; fd <= highest_fd; fd++) {
            int64_t due_us = write_due_chunks(fd);
            if (due_us < deadline_us) deadline_us = due_us;
        }
        watch_connections();
        handle_events(deadline_us);
    }
}
