/* Usage: lock_pipe FD. Holds the kernel's lock of the pipe FD until SIGUSR1, or for a minute at most. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <unistd.h>

static int sockets[2];

static void release(int number) { write(sockets[1], "sent\n", 5); }

int main(int argc, char **argv) {
    int fd = atoi(argv[1]);
    signal(SIGALRM, _exit);
    signal(SIGUSR1, release);
    alarm(60);
    socketpair(AF_UNIX, SOCK_STREAM, 0, sockets);
    if (fd == 0) { /* waits for room in a full socket */
        while (send(sockets[0], "x", 1, MSG_DONTWAIT) > 0) {}
        return splice(0, NULL, sockets[0], NULL, 1, 0) < 0;
    }
    write(fd, "first\nthen ", 11); /* the incomplete line makes the supervisor come back */
    return sendfile(fd, sockets[0], NULL, 5) != 5;
}
