/* lookup - ask the C library for a name's addresses, or for an address's name, and print them.
 *
 * Compiled with musl it asks as programs of Alpine do: all servers at once, and its own search list. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>

int main(int argc, char **argv)
{
    struct sockaddr_in address = {.sin_family = AF_INET};
    char text[1025];
    if (argc != 2)
        return 2;
    if (inet_pton(AF_INET, argv[1], &address.sin_addr) == 1) {
        int error = getnameinfo((void *)&address, sizeof address, text, sizeof text, NULL, 0, NI_NAMEREQD);
        puts(error ? gai_strerror(error) : text);
        return error != 0;
    }
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
    int error = getaddrinfo(argv[1], NULL, &hints, &found);
    if (error) {
        puts(gai_strerror(error));
        return 1;
    }
    for (; found != NULL; found = found->ai_next)
        if (!getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST))
            puts(text);
    return 0;
}
