// lookup NAME [4|6]: prints the addresses that the C library finds, in its order, one a line.
// lookup ADDRESS name: prints the name of an address.
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>

int main(int count, char **words) {
  const char *mode = count > 2 ? words[2] : "";
  struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
  hints.ai_family = !strcmp(mode, "4") ? AF_INET : !strcmp(mode, "6") ? AF_INET6 : AF_UNSPEC;
  int error = getaddrinfo(words[1], NULL, &hints, &found);
  int flags = strcmp(mode, "name") ? NI_NUMERICHOST : NI_NAMEREQD;
  for (; !error && found; found = found->ai_next) {
    char text[NI_MAXHOST];
    error = getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, NULL, 0, flags);
    if (!error) puts(text);
  }
  // The libraries have different texts for these errors.
  if (error) puts(error == EAI_AGAIN ? "try-again" : "unknown");
  return error != 0;
}
