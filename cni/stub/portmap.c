/* This file removes the rules of the plugin portmap for a container that started while the list still had that plugin.
   containerd sends a DEL only to the plugins of today's list, so these rules would stay, and capture the host port.

   The host's portmap does the work, because it knows its rules, and which of iptables' back ends has them. It is run
   from here and not by control, which may be down, or in a container with other tools than the host's. */
#define _GNU_SOURCE
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "stub.h"

/* Every release of portmap accepts this version. It finds its rules by network and container, but only looks for them
   if there is any mapping. */
#define CONFIG \
    "{\"cniVersion\":\"0.3.1\",\"name\":\"%s\",\"runtimeConfig\":{\"portMappings\":[{\"hostPort\":1,\"containerPort\":1}]}}"

/* Become the first portmap in CNI_PATH. Return if there is none. */
static void exec_portmap(const char *network)
{
    const int config = memfd_create("config", MFD_CLOEXEC);
    if (dprintf(config, CONFIG, network) < 0 || lseek(config, 0, SEEK_SET) < 0 || dup2(config, STDIN_FILENO) < 0 ||
        dup2(STDERR_FILENO, STDOUT_FILENO) < 0)
        return;
    char path[PATH_MAX];
    for (const char *rest = getenv("CNI_PATH"); rest && *rest; rest += strspn(rest, ":")) {
        const size_t len = strcspn(rest, ":");
        snprintf(path, sizeof path, "%.*s/portmap", (int)len, rest);
        execl(path, path, (char *)NULL);
        rest += len;
    }
}

/* Run portmap's DEL if the call has host ports. A failure only shows on standard error, because most containers never
   had rules of portmap. */
void release_portmap(const struct call *call)
{
    size_t len = call->len - call->config_at;
    const uint8_t *runtime = find_object(request + call->config_at, &len, "runtimeConfig");
    if (find_member(runtime, len, "portMappings") == len)
        return;
    const pid_t child = fork();
    if (child == 0) {
        exec_portmap(call->network);
        _exit(0);
    }
    if (child > 0)
        waitpid(child, NULL, 0);
}
