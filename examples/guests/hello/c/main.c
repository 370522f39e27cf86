// A web server that answers one client at a time.
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

// In a Coracle pod, the descriptor 100000 + PORT listens at that port.
#define LISTENER (100000 + 8080)

int main(void) {
    setvbuf(stdout, NULL, _IOLBF, 0);
    puts("starting");
    for (;;) {
        struct sockaddr_storage peer;
        socklen_t size = sizeof peer;
        int client = accept(LISTENER, (struct sockaddr *)&peer, &size);
        if (client < 0) {
            perror("accept");
            return 1;
        }
        char request[8192];
        const char *answer = "HTTP/1.0 200 OK\r\n\r\nHello from C\n";
        if (recv(client, request, sizeof request, 0) > 0) send(client, answer, strlen(answer), 0);
        close(client);
    }
}
