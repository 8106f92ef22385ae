/* Resolves a name with getaddrinfo and prints its IPv4 addresses, one per line. */
#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>

int main(int argc, char **argv) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
    if (argc != 2 || getaddrinfo(argv[1], "80", &hints, &found) != 0) return 2;
    for (; found; found = found->ai_next) {
        if (found->ai_family != AF_INET) continue;
        printf("%s\n", inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
    }
    return 0;
}
