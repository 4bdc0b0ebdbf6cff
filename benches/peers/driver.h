// What the load generator needs from a store. Each driver uses the C library of the store's own makers.

#pragma once

#include <stdbool.h>
#include <stddef.h>

// The keys of one load.
struct table {
    const char *name;
    size_t value_bytes;
};

// All functions block until the store has answered, and exit the process if it reports an error, if a key is
// missing, or if a value has the wrong length.
struct driver {
    const char *name;
    // Runs an administrative request and prints the response. The meaning of `target` depends on the store.
    void (*admin)(const char *address, const char *target, const char *request);
    // Returns the state of one client. The main thread calls it once for each client.
    void *(*connect)(const char *address, const struct table *table);
    // Writes a new key durably.
    void (*put)(void *client, const struct table *table, const char *key, const char *value);
    void (*get)(void *client, const struct table *table, const char *key);
    // Reads up to `rows` rows in key order, starting at an existing key. NULL if the store has no scans.
    void (*scan)(void *client, const struct table *table, const char *key, int rows);
};

extern const struct driver postgresql, mongodb, nats, ceph;

// Unless `ok`, prints the message and exits the process.
void check(bool ok, const char *format, ...) __attribute__((format(printf, 2, 3)));
