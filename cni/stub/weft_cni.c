/*
 * This is the CNI stub: the executable that a container runtime calls as weave-net, weave-ipam or weft-host-local, and
 * that podman calls as weave.
 *
 * The stub knows nothing of networks. It sends its name, the CNI variables, standard input and the opened network
 * namespace over a Unix socket to control, the node's managing process, and prints the response. It is linked
 * statically and uses only libc and no heap, because it may be our only file on the host, and because every pod's
 * start waits for it.
 *
 * The stub does three things without control. It handles VERSION itself. It passes a DEL with host ports on to portmap
 * (portmap.c). If control does not respond to a DEL, the stub writes the DEL to disk, one file per container and
 * interface, and reports success. Control runs the DELs in that directory at its start and whenever a file appears.
 *
 * The first diagram shows the request, whose first byte carries the descriptors of the namespace and its directory. The
 * second shows the response. A leading digit is a field's size in bytes. "length after" is the number of bytes that
 * follow, and "1 = 1" is the protocol version, which is 1. Numbers are big endian.
 *
 *   +----------------+---------+----------------------------------+----+---------------+
 *   | 4 length after | 1 = 1   | name NUL, NAME=value NUL ...     | NUL| configuration |
 *   +----------------+---------+----------------------------------+----+---------------+
 *
 *   +----------------+-------------+----------+----------------+-----------------+
 *   | 4 length after | exit status | 4 length | standard error | standard output |
 *   +----------------+-------------+----------+----------------+-----------------+
 *
 * A file in the directory of pending DELs holds a request from its second field on.
 * Ref: docs/protocol/cni.md#stub-and-node, #pending-releases, #errors.
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "stub.h"

static const char supported[] = "[\"0.1.0\",\"0.2.0\",\"0.3.0\",\"0.3.1\",\"0.4.0\",\"1.0.0\",\"1.1.0\"]";

static int print_version(const struct call *call)
{
    char text[256];
    const char *version = call->version[0] ? call->version : NEWEST_VERSION;
    const int len =
        snprintf(text, sizeof text, "{\"cniVersion\":\"%s\",\"supportedVersions\":%s}\n", version, supported);
    return write_all(STDOUT_FILENO, text, (size_t)len) == 0 ? 0 : 1;
}

/*
 * The stub as netavark's plugin "weave": weave info | create | setup NETNS | teardown NETNS.
 *
 * create and setup go to control with their input unchanged. teardown becomes a DEL of weave-net,
 * so it is stored while the node is down.
 *
 * Ref: docs/protocol/cni.md#netavark.
 */

/* A teardown has a short timeout, because podman holds the lock of all its networks during the call. A DEL that times
   out is still completed later. */
enum { TEARDOWN_TIMEOUT_S = 5 };

static int print_info(void)
{
    /* report the version of the stub's protocol, because the node, which does the work, has a version of its own */
    static const char info[] = "{\"version\":\"1\",\"api_version\":\"1.0.0\"}\n";
    return write_all(STDOUT_FILENO, info, strlen(info)) == 0 ? 0 : 1;
}

/* Return whether podman runs without root. It is then user 0 of a user namespace, and sets a
   variable to the real user. */
static int is_rootless(void)
{
    const char *user = getenv("_CONTAINERS_ROOTLESS_UID");
    return geteuid() != 0 || (user && *user && strcmp(user, "0") != 0);
}

/* Replace the request by the DEL for its container, and forward that. Return the exit status. */
static int tear_down(struct call *call)
{
    const uint8_t *input = request + call->config_at;
    const size_t len = call->len - call->config_at;
    size_t options_len = len;
    const uint8_t *options = find_object(input, &options_len, "network_options");
    char id[ID_MAX + 1], ifname[IFNAME_MAX + 1];

    if (!find_value(input, len, "container_id", id, sizeof id) ||
        !find_value(options, options_len, "interface_name", ifname, sizeof ifname) ||
        !is_name(call->network, VALUE_MAX, 0))
        return fail(call, CODE_UNDECODABLE, "the input is not of netavark's plugin API 1.0.0",
                    "container_id, interface_name or the network's name is missing or invalid");
    call->name = "weave-net";
    if (setenv("CNI_CONTAINERID", id, 1) != 0 || setenv("CNI_IFNAME", ifname, 1) != 0 || gather(call) != 0)
        return fail(call, CODE_BAD_ENVIRONMENT, "the environment is too long", "unset CNI_*");
    call->len += (size_t)snprintf((char *)request + call->len, CONFIG_MAX,
                                  "{\"cniVersion\":\"1.0.0\",\"name\":\"%s\",\"timeout\":%d}", call->network,
                                  TEARDOWN_TIMEOUT_S);
    set_timeout(call, TEARDOWN_TIMEOUT_S);
    return forward(call);
}

static int serve_netavark(struct call *call, int argc, char **argv)
{
    const char *verb = argc > 1 ? argv[1] : "info";
    if (strcmp(verb, "info") == 0)
        return print_info();
    call->is_netavark = 1;
    const int creates = strcmp(verb, "create") == 0, tears_down = strcmp(verb, "teardown") == 0;
    if (!creates && (argc < 3 || (!tears_down && strcmp(verb, "setup") != 0)))
        return fail(call, CODE_BAD_ENVIRONMENT, "this program is run by podman",
                    "weave info | create | setup NETNS | teardown NETNS");
    call->command = creates ? "CREATE" : tears_down ? "DEL" : "ADD";
    if (setenv("CNI_COMMAND", call->command, 1) != 0 || unsetenv("CNI_ARGS") != 0 ||
        setenv("CNI_NETNS", creates ? "" : argv[2], 1) != 0)
        return fail(call, CODE_BAD_ENVIRONMENT, "cannot set the environment", "out of memory");
    /* Read the input before refusing a rootless call, or netavark would report a broken pipe instead of our error. */
    const int failed = read_input(call);
    if (failed != 0)
        return failed;
    if (is_rootless())
        return tears_down ? 0
                          : fail(call, CODE_BAD_ENVIRONMENT, "the driver weave needs root",
                                 "run 'sudo podman', or start the container on another network and "
                                 "run 'sudo weft attach CONTAINER'");

    const uint8_t *network = request + call->config_at;
    size_t network_len = call->len - call->config_at;
    if (!creates)
        network = find_object(network, &network_len, "network");
    size_t options_len = network_len;
    const uint8_t *options = find_object(network, &options_len, "options");
    scan_config(call, options, options_len);
    find_value(network, network_len, "name", call->network, sizeof call->network);
    return tears_down ? tear_down(call) : forward(call);
}

int main(int argc, char **argv)
{
    struct call call = {0};
    const char *slash = argc > 0 ? strrchr(argv[0], '/') : NULL;
    call.name = slash ? slash + 1 : argc > 0 ? argv[0] : "";
    if (strcmp(call.name, "weave") == 0)
        return serve_netavark(&call, argc, argv);
    call.command = getenv("CNI_COMMAND");
    if (!call.command || !*call.command)
        return fail(&call, CODE_BAD_ENVIRONMENT, "environment variable CNI_COMMAND is missing",
                    "this program is run by a container runtime");
    const int failed = read_input(&call);
    if (failed != 0)
        return failed;
    scan_config(&call, request + call.config_at, call.len - call.config_at);
    if (strcmp(call.command, "DEL") == 0)
        release_portmap(&call);
    return strcmp(call.command, "VERSION") == 0 ? print_version(&call) : forward(&call);
}
