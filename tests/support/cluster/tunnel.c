// Stand-ins for a VPN client, a program that sends through it, and a host that must not see that traffic.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#define OUTSIDE "10.77.0.200"

static void leave(int number) { _exit(0); }

// Takes a moment to connect, and then swallows what is sent to the outside. Its device and route vanish with it.
static int vpn(void) {
    struct ifreq request = {.ifr_name = "tun0", .ifr_flags = IFF_TUN};
    char packet[2048];
    signal(SIGTERM, leave);
    usleep(300000);
    int device = open("/dev/net/tun", O_RDWR | O_CLOEXEC);
    if (ioctl(device, TUNSETIFF, &request)) return perror("tun0"), 1;
    if (system("ip link set tun0 up && ip route add " OUTSIDE " dev tun0 && "
               "echo 'search tunnel.test' >>/etc/resolv.conf && touch /up")) return 1;
    while (read(device, packet, sizeof packet) > 0) {}
    return 1;
}

int main(int count, char **arguments) {
    struct sockaddr_in outside = {AF_INET, htons(9), {inet_addr(OUTSIDE)}};
    struct sockaddr *address = (struct sockaddr *)&outside;
    int routed = socket(AF_INET, SOCK_DGRAM, 0), direct = socket(AF_INET, SOCK_DGRAM, 0);
    char text[128] = "alive ";
    if (!strcmp(arguments[1], "vpn")) return vpn();
    if (!strcmp(arguments[1], "outside")) {
        if (bind(routed, address, sizeof outside)) return perror("bind"), 1;
        for (;;) dprintf(1, "%.*s\n", (int)recv(routed, text, sizeof text, 0), text);
    }
    // Sends every millisecond, and ignores SIGTERM. A second socket avoids the tunnel, to show that a leak would arrive.
    gethostname(text + 6, 64);
    setsockopt(direct, SOL_SOCKET, SO_BINDTODEVICE, "eth0", 5);
    for (int round = 0;; round++) {
        sendto(routed, "leak", 4, MSG_DONTWAIT, address, sizeof outside);
        if (round % 200 == 0) sendto(direct, text, strlen(text), MSG_DONTWAIT, address, sizeof outside);
        usleep(1000);
    }
}
