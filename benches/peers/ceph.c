// Ceph: one RADOS object per key, in the pool `kv`. The address is a configuration file. All clients share
// one connection, as is usual.

#include <rados/librados.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "driver.h"

static rados_ioctx_t pool;

// The library returns negative error numbers.
static int checked(int code, const char *what) {
    if (code < 0) check(false, "%s: %s", what, strerror(-code));
    return code;
}

static rados_t open_connection(const char *address) {
    rados_t cluster;
    checked(rados_create(&cluster, NULL), "cannot create a client");
    checked(rados_conf_read_file(cluster, address), address);
    checked(rados_connect(cluster), "cannot connect");
    return cluster;
}

// `request` is a command for the monitor, in JSON. `target` is unused.
static void admin(const char *address, const char *target, const char *request) {
    rados_t cluster = open_connection(address);
    char *response = NULL, *status = NULL;
    size_t length = 0, status_length = 0;
    int code = rados_mon_command(cluster, &request, 1, "", 0, &response, &length, &status, &status_length);
    check(code >= 0, "%s: %.*s", strerror(-code), (int)status_length, status ? status : "");
    fwrite(response, 1, length, stdout);
}

// A client only needs a buffer for its gets. The extra byte reveals a value that is too long.
static void *connect_client(const char *address, const struct table *table) {
    if (!pool) checked(rados_ioctx_create(open_connection(address), "kv", &pool), "cannot open the pool");
    char *buffer = malloc(table->value_bytes + 1);
    check(buffer, "out of memory");
    return buffer;
}

static void put(void *buffer, const struct table *table, const char *key, const char *value) {
    char object[256];
    snprintf(object, sizeof object, "%s/%s", table->name, key);
    checked(rados_write_full(pool, object, value, table->value_bytes), object);
}

static void get(void *buffer, const struct table *table, const char *key) {
    char object[256];
    snprintf(object, sizeof object, "%s/%s", table->name, key);
    size_t length = checked(rados_read(pool, object, buffer, table->value_bytes + 1, 0), object);
    check(length == table->value_bytes, "wrong value length at %s", key);
}

const struct driver ceph = {"ceph", admin, connect_client, put, get, NULL};
