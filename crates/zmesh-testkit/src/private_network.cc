// Gives the processes that load it a TCP network of their own, without privileges. Loaded with
// LD_PRELOAD; PRIVATE_NETWORK is a port that the test holds on 127.0.0.1.
//
// The private port P of any host is really the address 127.77.(P / 256).(P % 256) with the held
// port. No other server can listen there, because the held port excludes a wildcard address too.
// The network has no IPv6.

#include <dlfcn.h>
#include <errno.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

#define REAL(name) reinterpret_cast<decltype(&name)>(dlsym(RTLD_NEXT, #name))

namespace {

constexpr uint32_t PREFIX = 127 << 24 | 77 << 16;
uint16_t held_port = 0;

__attribute__((constructor)) void load() {
  // The loader ignores a library that it cannot load, so the test asks for this proof.
  if (getenv("PRIVATE_NETWORK_PROBE")) _exit(77);
  const char *port = getenv("PRIVATE_NETWORK");
  if (!port) abort();
  held_port = htons(atoi(port));
}

bool is_tcp(int socket) {
  int protocol = 0;
  socklen_t length = sizeof protocol;
  return getsockopt(socket, SOL_SOCKET, SO_PROTOCOL, &protocol, &length) == 0 && protocol == IPPROTO_TCP;
}

uint16_t port_of(const sockaddr *address) {
  return ntohs(reinterpret_cast<const sockaddr_in *>(address)->sin_port);
}

// Binds or connects to a private port.
int at_port(int (*call)(int, const sockaddr *, socklen_t), int socket, uint16_t port) {
  sockaddr_in real = {AF_INET, held_port, {htonl(PREFIX | port)}, {}};
  return call(socket, reinterpret_cast<sockaddr *>(&real), sizeof real);
}

// Translates the real address that a call has returned.
int as_private(int result, sockaddr *address, socklen_t length) {
  auto *found = reinterpret_cast<sockaddr_in *>(address);
  if (result != 0 || length < sizeof *found || found->sin_family != AF_INET) return result;
  uint32_t host = ntohl(found->sin_addr.s_addr);
  if ((host & 0xffff0000) == PREFIX) *found = {AF_INET, htons(host), {htonl(INADDR_LOOPBACK)}, {}};
  return result;
}

}  // namespace

extern "C" {

int socket(int family, int type, int protocol) {
  if (family != AF_INET6) return REAL(socket)(family, type, protocol);
  errno = EAFNOSUPPORT;
  return -1;
}

int bind(int socket, const sockaddr *address, socklen_t length) {
  if (!is_tcp(socket)) return REAL(bind)(socket, address, length);
  if (port_of(address) != 0) return at_port(REAL(bind), socket, port_of(address));
  for (int attempt = 0; attempt < 100; attempt++) {
    uint16_t port;
    if (getrandom(&port, sizeof port, 0) < 0) break;
    if (at_port(REAL(bind), socket, port | 0x8000) == 0) return 0;
  }
  return -1;
}

int connect(int socket, const sockaddr *address, socklen_t length) {
  if (!is_tcp(socket)) return REAL(connect)(socket, address, length);
  return at_port(REAL(connect), socket, port_of(address));
}

int getsockname(int socket, sockaddr *address, socklen_t *length) {
  socklen_t capacity = *length;
  return as_private(REAL(getsockname)(socket, address, length), address, capacity);
}

int getpeername(int socket, sockaddr *address, socklen_t *length) {
  socklen_t capacity = *length;
  return as_private(REAL(getpeername)(socket, address, length), address, capacity);
}
}
