/*
 * A test server that replies to each line with "NAME CLIENT LINE". NAME is its $HOSTNAME and CLIENT is the peer address.
 * It listens on port 7 (TCP and UDP) and on port 8, where it takes the address from a PROXY protocol version 2 header.
 */
#include <arpa/inet.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { PLAIN = 7, PROXIED = 8, LONGEST = 1024 };

static const char *name;

static int listen_at(int type, int port)
{
    int on = 1, off = 0, sock = socket(AF_INET6, type, 0);
    struct sockaddr_in6 all = {.sin6_family = AF_INET6, .sin6_port = htons(port)};
    struct sockaddr_in all4 = {.sin_family = AF_INET, .sin_port = htons(port)};
    setsockopt(sock, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    setsockopt(sock, IPPROTO_IPV6, IPV6_V6ONLY, &off, sizeof off);
    if (sock < 0 || bind(sock, (struct sockaddr *)&all, sizeof all)) {
        close(sock);
        sock = socket(AF_INET, type, 0); /* no IPv6 here */
        setsockopt(sock, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
        if (bind(sock, (struct sockaddr *)&all4, sizeof all4)) exit(1);
    }
    if (type == SOCK_STREAM && listen(sock, 4096)) exit(1);
    return sock;
}

static void write_address(const struct sockaddr_storage *from, char *text)
{
    const struct sockaddr_in *ipv4 = (const void *)from;
    const struct sockaddr_in6 *ipv6 = (const void *)from;
    if (from->ss_family == AF_INET) inet_ntop(AF_INET, &ipv4->sin_addr, text, INET6_ADDRSTRLEN);
    else if (IN6_IS_ADDR_V4MAPPED(&ipv6->sin6_addr)) inet_ntop(AF_INET, &ipv6->sin6_addr.s6_addr[12], text, INET6_ADDRSTRLEN);
    else inet_ntop(AF_INET6, &ipv6->sin6_addr, text, INET6_ADDRSTRLEN);
}

/* Reads the header; false if there is none. */
static int read_header(int sock, char *client)
{
    static const unsigned char signature[] = "\r\n\r\n\0\r\nQUIT\n";
    unsigned char head[16], rest[LONGEST];
    if (recv(sock, head, sizeof head, MSG_WAITALL) != sizeof head || memcmp(head, signature, 12) || head[12] != 0x21) return 0;
    size_t length = head[14] << 8 | head[15];
    if (length > sizeof rest || recv(sock, rest, length, MSG_WAITALL) != (ssize_t)length) return 0;
    inet_ntop(head[13] == 0x21 ? AF_INET6 : AF_INET, rest, client, INET6_ADDRSTRLEN);
    return 1;
}

static void talk(int sock, char *client)
{
    char line[LONGEST], answer[2 * LONGEST];
    ssize_t length;
    while ((length = read(sock, line, sizeof line)) > 0) {
        int size = snprintf(answer, sizeof answer, "%s %s %.*s", name, client, (int)length, line);
        if (write(sock, answer, size) != size) return;
    }
}

static void serve_tcp(int port)
{
    int listener = listen_at(SOCK_STREAM, port);
    for (;;) {
        struct sockaddr_storage from;
        socklen_t size = sizeof from;
        int sock = accept(listener, (struct sockaddr *)&from, &size);
        if (sock >= 0 && fork() == 0) {
            char client[INET6_ADDRSTRLEN] = "?";
            close(listener);
            write_address(&from, client);
            if (port == PLAIN || read_header(sock, client)) talk(sock, client);
            exit(0);
        }
        close(sock);
    }
}

static void serve_udp(void)
{
    int sock = listen_at(SOCK_DGRAM, PLAIN);
    for (;;) {
        struct sockaddr_storage from;
        socklen_t size = sizeof from;
        char line[LONGEST], answer[2 * LONGEST], client[INET6_ADDRSTRLEN];
        ssize_t length = recvfrom(sock, line, sizeof line, 0, (struct sockaddr *)&from, &size);
        if (length < 0) continue;
        write_address(&from, client);
        int written = snprintf(answer, sizeof answer, "%s %s %.*s", name, client, (int)length, line);
        sendto(sock, answer, written, 0, (struct sockaddr *)&from, size);
    }
}

int main(void)
{
    name = getenv("HOSTNAME") ? getenv("HOSTNAME") : "?";
    signal(SIGCHLD, SIG_IGN);
    if (fork() == 0) serve_udp();
    if (fork() == 0) serve_tcp(PROXIED);
    serve_tcp(PLAIN);
}
