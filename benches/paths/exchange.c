/* exchange MODE ROUNDS < PATHS: the nanoseconds of a TCP exchange on each of several paths between
 * network namespaces. It prints a line for each round, with a number for each path.
 *
 *   PATHS  a line for each: CLIENT_NETNS SERVER_NETNS ADDRESS PORT SERVER_PORT
 *   MODE   kept: 100 bytes there and 200 back; new: the same on a new connection; bulk: 128 kB there
 *
 * One thread holds both ends, so the kernel forwards each packet inside that thread's system call,
 * and nothing waits for the scheduler. A round times about 0.3 ms on each path, in random order. So
 * a drift of the machine hits all paths alike, and a slice that was preempted is an outlier.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum {
    MOST_PATHS = 32,
    BULK = 128 << 10,
    PORTS = 200,           /* of a client in the mode `new`, so that conntrack's table stays small */
    LOCAL_PORT_RANGE = 51, /* IP_LOCAL_PORT_RANGE, since Linux 6.3 */
    WARM_ROUNDS = 70,      /* after these, `new` has used all its ports */
    KEPT_ROUNDS = 25,      /* a connection's place in memory changes its cost, so it is replaced */
};

struct path {
    char line[1024];
    int netns, listener, client, server;
    unsigned ports;
    struct addrinfo *to;
};

static struct path paths[MOST_PATHS], *now;
static char buffer[BULK];

static long must(long result, const char *what) {
    if (result < 0) err(1, "%s: %s", now->line, what);
    return result;
}

static void set_option(int fd, int level, int name, int value) {
    must(setsockopt(fd, level, name, &value, sizeof value), "setsockopt");
}

static int new_socket(void) {
    int fd = must(socket(now->to->ai_family, SOCK_STREAM, 0), "socket");
    struct timeval patience = {10, 0};
    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof patience);
    set_option(fd, IPPROTO_TCP, TCP_NODELAY, 1);
    setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, "cubic", 5); /* BBR would wait for its timers */
    return fd;
}

static void pass(int from, int to, long size) {
    for (long sent = 0, got = 0; got < size;) {
        long count = sent < size ? send(from, buffer, size - sent, MSG_DONTWAIT) : 0;
        if (count >= 0 || errno != EAGAIN) sent += must(count, "send");
        if (got == sent) continue;
        count = must(recv(to, buffer, sent - got, 0), "recv");
        if (!count) errx(1, "%s: the connection has ended", now->line);
        got += count;
    }
}

static void open_connection(unsigned ports) {
    now->client = new_socket();
    setsockopt(now->client, IPPROTO_IP, LOCAL_PORT_RANGE, &ports, sizeof ports);
    must(connect(now->client, now->to->ai_addr, now->to->ai_addrlen), "connect");
    now->server = must(accept(now->listener, 0, 0), "accept");
}

static void close_connection(void) {
    close(now->server);
    must(recv(now->client, buffer, 1, 0), "close");
    close(now->client);
    now->client = 0;
}

static void kept(void) {
    pass(now->client, now->server, 100);
    pass(now->server, now->client, 200);
}

static void bulk(void) { pass(now->client, now->server, BULK); }

static void new(void) {
    open_connection(now->ports);
    kept();
    close_connection();
}

static const struct mode {
    const char *name;
    void (*exchange)(void);
    int untimed, timed;
} modes[] = {{"kept", kept, 4, 12}, {"new", new, 1, 3}, {"bulk", bulk, 2, 4}};

static struct addrinfo *resolve(const char *address, const char *port, int family) {
    struct addrinfo *found, hints = {AI_NUMERICHOST | AI_PASSIVE, family, SOCK_STREAM, 0, 0, 0, 0, 0};
    if (getaddrinfo(address, port, &hints, &found)) errx(1, "%s: no address", now->line);
    return found;
}

static void open_path(int nth) {
    char client[256], server[256], address[64], port[8], server_port[8];
    if (sscanf(now->line, "%255s %255s %63s %7s %7s", client, server, address, port, server_port) != 5)
        errx(2, "%s: no path", now->line);
    now->to = resolve(address, port, AF_UNSPEC);
    unsigned first = 20000 + nth * PORTS;
    now->ports = first | (first + PORTS - 1) << 16;
    now->netns = must(open(client, O_RDONLY), client);
    must(setns(must(open(server, O_RDONLY), server), CLONE_NEWNET), "setns");
    struct addrinfo *own = resolve(0, server_port, now->to->ai_family);
    now->listener = new_socket();
    set_option(now->listener, SOL_SOCKET, SO_REUSEADDR, 1);
    must(bind(now->listener, own->ai_addr, own->ai_addrlen), "bind");
    must(listen(now->listener, 16), "listen");
}

static long clock_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000L + time.tv_nsec;
}

static long time_slice(const struct mode *mode, int round) {
    must(setns(now->netns, CLONE_NEWNET), "setns");
    if (now->client && round % KEPT_ROUNDS == 0) close_connection();
    if (!now->client && mode->exchange != new) {
        open_connection(0);
        for (int nth = 0; nth < 12; nth++) mode->exchange(); /* TCP's windows grow */
    }
    for (int nth = 0; nth < mode->untimed; nth++) mode->exchange();
    long begin = clock_ns();
    for (int nth = 0; nth < mode->timed; nth++) mode->exchange();
    return (clock_ns() - begin) / mode->timed;
}

int main(int argc, char **argv) {
    const struct mode *mode = 0;
    for (int nth = 0; argc == 3 && nth < 3; nth++)
        if (!strcmp(argv[1], modes[nth].name)) mode = modes + nth;
    if (!mode) errx(2, "usage: exchange kept|new|bulk ROUNDS < PATHS");
    int count = 0, order[MOST_PATHS];
    for (; count < MOST_PATHS && scanf(" %1023[^\n]", paths[count].line) == 1; count++) {
        now = paths + count;
        open_path(order[count] = count);
    }
    srand(getpid());
    for (int round = -WARM_ROUNDS; round < atoi(argv[2]); round++) {
        long took[MOST_PATHS];
        for (int last = count - 1; last > 0; last--) {
            int other = rand() % (last + 1), was = order[last];
            order[last] = order[other], order[other] = was;
        }
        for (int nth = 0; nth < count; nth++) {
            now = paths + order[nth];
            took[order[nth]] = time_slice(mode, round);
        }
        for (int nth = 0; round >= 0 && nth < count; nth++)
            printf("%ld%c", took[nth], nth + 1 < count ? ' ' : '\n');
    }
}
