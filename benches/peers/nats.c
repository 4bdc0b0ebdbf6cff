// NATS: the requests that its key-value layer sends to JetStream. All clients share one connection.

#include <nats/nats.h>
#include <string.h>

#include "driver.h"

// A cluster without a leader ignores administrative requests, and the caller repeats them.
enum { ADMIN_TIMEOUT_MS = 1000, TIMEOUT_MS = 30000 };

static void check_status(natsStatus status) {
    check(status == NATS_OK, "%s", natsStatus_GetText(status));
}

static natsConnection *shared_connection(const char *address) {
    static natsConnection *connection;
    if (!connection) {
        natsOptions *options;
        check_status(natsOptions_Create(&options));
        check_status(natsOptions_SetURL(options, address));
        // Otherwise, a request may wait in the library's buffer.
        check_status(natsOptions_SetSendAsap(options, true));
        check_status(natsConnection_Connect(&connection, options));
    }
    return connection;
}

// Returns the JSON in a response of JetStream, unless it reports an error.
static const char *checked_json(natsMsg *response) {
    const char *json = natsMsg_GetData(response);
    check(json && !strstr(json, "\"error\""), "%s", json ? json : "empty response");
    return json;
}

// `target` is a subject of the JetStream API, and `request` is JSON.
static void admin(const char *address, const char *target, const char *request) {
    natsConnection *connection = shared_connection(address);
    natsMsg *response;
    check_status(natsConnection_RequestString(&response, connection, target, request, ADMIN_TIMEOUT_MS));
    puts(checked_json(response));
}

static void *connect_client(const char *address, const struct table *table) {
    return shared_connection(address);
}

static void put(void *client, const struct table *table, const char *key, const char *value) {
    char subject[256];
    snprintf(subject, sizeof subject, "$KV.%s.%s", table->name, key);
    natsMsg *response;
    check_status(natsConnection_Request(&response, client, subject, value, table->value_bytes, TIMEOUT_MS));
    checked_json(response);
    natsMsg_Destroy(response);
}

static void get(void *client, const struct table *table, const char *key) {
    char subject[256];
    snprintf(subject, sizeof subject, "$JS.API.DIRECT.GET.KV_%s.$KV.%s.%s", table->name, table->name, key);
    natsMsg *response;
    check_status(natsConnection_Request(&response, client, subject, NULL, 0, TIMEOUT_MS));
    size_t length = natsMsg_GetDataLength(response);
    check(length == table->value_bytes, "%s is missing or has the wrong length", key);
    natsMsg_Destroy(response);
}

const struct driver nats = {"nats", admin, connect_client, put, get, NULL};
