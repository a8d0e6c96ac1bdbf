/* This header has the declarations that the files of the CNI stub share; weft_cni.c describes the stub. The program
   serves a single call, so its buffers are global. The functions below are grouped by file, and each file calls only
   functions of the groups above its own. "Control" is the node's process that serves the call. */
#ifndef WEFT_STUB_H
#define WEFT_STUB_H

#include <stddef.h>
#include <stdint.h>

#define NEWEST_VERSION "1.1.0"

enum {
    CODE_BAD_ENVIRONMENT = 4,
    CODE_IO_FAILURE = 5,
    CODE_UNDECODABLE = 6,
    CODE_TRY_AGAIN = 11,
    CODE_UNAVAILABLE = 50, /* only STATUS uses it */
    HEADER_LEN = 5,
    PROTOCOL_VERSION = 1,
    RESPONSE_HEADER_LEN = 5, /* exit status and length of standard error */
    NAME_MAX_LEN = 64,
    ENVIRONMENT_MAX = 256 * 1024,
    CONFIG_MAX = 1024 * 1024,
    RESPONSE_MAX = 4 * 1024 * 1024,
    ID_MAX = 200,
    IFNAME_MAX = 15,
    VALUE_MAX = 256,
    STATUS_TIMEOUT_S = 2,
    MARGIN_MS = 3000, /* how long the stub waits beyond the timeout, which control enforces itself */
    /* A call keeps trying to connect to control for a part of its timeout, and these are the divisors. The call tries
       for half of the timeout while `weft launch` holds its lock. Otherwise only an ADD tries, for a twelfth (2 s of
       25 s). That covers a launch that has just begun, which takes its lock only once Python has started. */
    LAUNCHED_SHARE = 2,
    NOT_LAUNCHED_SHARE = 12,
    RETRY_MS = 20,
    STATUS_GRACE_S = 60, /* default time for which STATUS succeeds after the node last served containers */
};

/* The request is filled once, from the environment and standard input. It is too large
   for struct call, which is on the stack. */
extern uint8_t request[HEADER_LEN + NAME_MAX_LEN + ENVIRONMENT_MAX + CONFIG_MAX + 4];

struct call {
    const char *name; /* the plugin's name, by which the runtime called this program */
    const char *command;
    int is_netavark;  /* errors have netavark's form */
    size_t config_at; /* index in the request at which the configuration begins */
    size_t len;       /* length of the whole request */
    char version[16]; /* the configuration's cniVersion; empty if it cannot be read */
    char network[VALUE_MAX];
    char socket[VALUE_MAX];
    char pending[VALUE_MAX];
    int64_t timeout_ms; /* as configured */
    int64_t deadline_ms;
    double grace_s; /* the configured grace period of STATUS */
};

/* json.c */
size_t find_member(const uint8_t *text, size_t len, const char *key);
const uint8_t *find_object(const uint8_t *text, size_t *len, const char *key);
int find_value(const uint8_t *text, size_t len, const char *key, char *out, size_t out_len);
size_t append_string(char *out, size_t out_len, size_t at, const char *text);

/* call.c */
int64_t now_ms(void);
int write_all(int fd, const void *data, size_t len);
__attribute__((format(printf, 4, 5))) int fail(const struct call *call, int code, const char *message,
                                               const char *format, ...);
int gather(struct call *call);
int read_input(struct call *call);
void scan_config(struct call *call, const uint8_t *text, size_t len);
void set_timeout(struct call *call, double timeout_s);

/* pending.c */
int is_name(const char *text, size_t max, int ifname);
int store_pending(const struct call *call, const char *id, const char *ifname);

/* portmap.c */
void release_portmap(const struct call *call);

/* control.c */
int forward(const struct call *call);

#endif
