/*
 * A web application for the tests of routes. It listens on $PORT (8080 by default), and exits at once on SIGTERM.
 *
 * A response has the status $STATUS (200 by default), and the request's head as its body. Its headers are Version
 * ($VERSION), Task ($HOSTNAME), Received (the size of the request's body) and Healthy-Since (when /health was first
 * requested, in Unix milliseconds). The request header Sleep delays the response by that many milliseconds, and
 * so does $SLEEP_MS.
 * After a WebSocket handshake, which must use the key from RFC 6455, section 1.3, it sends back every byte.
 */
#define _GNU_SOURCE
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { LONGEST = 16384 };

static const char UPGRADE[] = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                              "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
static _Atomic long healthy_since_ms;

static const char *setting(const char *name, const char *otherwise) { return getenv(name) ? getenv(name) : otherwise; }

static long number_after(const char *head, const char *start)
{
    const char *found = strcasestr(head, start);
    return found ? atol(found + strlen(start)) : 0;
}

/* Answers one request; false if the connection is over. Requests are never pipelined. */
static int answer(int sock)
{
    char head[LONGEST], buffer[2 * LONGEST], *end = NULL;
    ssize_t length = 0, count;
    while (!end) {
        if ((count = read(sock, head + length, sizeof head - 1 - length)) <= 0) return 0;
        head[length += count] = 0;
        end = strstr(head, "\r\n\r\n");
    }
    end[2] = 0;
    if (strcasestr(head, "\nupgrade: websocket")) {
        count = write(sock, UPGRADE, strlen(UPGRADE));
        while (count > 0 && (count = read(sock, buffer, sizeof buffer)) > 0) count = write(sock, buffer, count);
        return 0;
    }
    long received = head + length - (end + 4);
    for (long size = number_after(head, "\ncontent-length:"); received < size; received += count)
        if ((count = read(sock, buffer, sizeof buffer)) <= 0) return 0;

    int is_check = strncmp(head, "GET /health ", 12) == 0;
    struct timespec now;
    if (is_check && !healthy_since_ms && !clock_gettime(CLOCK_REALTIME, &now))
        healthy_since_ms = now.tv_sec * 1000 + now.tv_nsec / 1000000;
    long sleep_ms = number_after(head, "\nsleep:") + atol(setting("SLEEP_MS", "0"));
    if (sleep_ms) usleep(sleep_ms * 1000);
    length = snprintf(buffer, sizeof buffer,
        "HTTP/1.1 %s -\r\nVersion: %s\r\nTask: %s\r\nReceived: %ld\r\nHealthy-Since: %ld\r\nContent-Length: %zu\r\n\r\n%s",
        is_check ? "200" : setting("STATUS", "200"), setting("VERSION", "1"), setting("HOSTNAME", "?"), received,
        healthy_since_ms, strlen(head), head);
    return write(sock, buffer, length) == length && !is_check;
}

static void *serve(void *sock)
{
    while (answer((intptr_t)sock)) continue;
    close((intptr_t)sock);
    return NULL;
}

static void die(int number) { _exit(number == SIGTERM ? 0 : 1); }

int main(void)
{
    signal(SIGTERM, die); /* a container's first process has no default action */
    signal(SIGPIPE, SIG_IGN);
    int port = atoi(setting("PORT", "8080")), off = 0, listener = socket(AF_INET6, SOCK_STREAM, 0);
    struct sockaddr_in6 all = {.sin6_family = AF_INET6, .sin6_port = htons(port)};
    struct sockaddr_in all4 = {.sin_family = AF_INET, .sin_port = htons(port)};
    setsockopt(listener, IPPROTO_IPV6, IPV6_V6ONLY, &off, sizeof off);
    if (bind(listener, (struct sockaddr *)&all, sizeof all)) { /* no IPv6 here */
        listener = socket(AF_INET, SOCK_STREAM, 0);
        if (bind(listener, (struct sockaddr *)&all4, sizeof all4)) return 1;
    }
    if (listen(listener, 4096)) return 1;
    for (;;) {
        pthread_t thread;
        intptr_t sock = accept(listener, NULL, NULL);
        if (sock >= 0 && pthread_create(&thread, NULL, serve, (void *)sock) == 0) pthread_detach(thread);
    }
}
