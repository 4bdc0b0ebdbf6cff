// MongoDB: one connection per client, and a document {_id: KEY, v: BYTES} per key. The address sets the read
// and write concerns.

#include <mongoc/mongoc.h>

#include "driver.h"

static mongoc_client_t *open_connection(const char *address) {
    // Only the first call has an effect.
    mongoc_init();
    mongoc_client_t *connection = mongoc_client_new(address);
    check(connection, "invalid address %s", address);
    return connection;
}

// Returns the response as JSON.
static char *run_command(mongoc_client_t *connection, const char *database, const char *json) {
    bson_error_t error;
    bson_t response, *command = bson_new_from_json((const uint8_t *)json, -1, &error);
    check(command, "%s", error.message);
    bool ok = mongoc_client_command_simple(connection, database, command, NULL, &response, &error);
    check(ok, "%s", error.message);
    return bson_as_relaxed_extended_json(&response, NULL);
}

// `target` is a database, and `request` is a command in JSON.
static void admin(const char *address, const char *target, const char *request) {
    puts(run_command(open_connection(address), target, request));
}

static void *connect_client(const char *address, const struct table *table) {
    mongoc_client_t *connection = open_connection(address);
    // The library connects on first use.
    run_command(connection, "admin", "{\"ping\": 1}");
    return mongoc_client_get_collection(connection, "kv", table->name);
}

static void put(void *client, const struct table *table, const char *key, const char *value) {
    bson_error_t error;
    bson_t *document = BCON_NEW("_id", BCON_UTF8(key));
    BSON_APPEND_BINARY(document, "v", BSON_SUBTYPE_BINARY, (const uint8_t *)value, table->value_bytes);
    check(mongoc_collection_insert_one(client, document, NULL, NULL, &error), "%s", error.message);
    bson_destroy(document);
}

// Reads all matching documents, and frees `filter` and `options`.
static void find(void *client, const struct table *table, const char *key, bson_t *filter, bson_t *options) {
    mongoc_cursor_t *cursor = mongoc_collection_find_with_opts(client, filter, options, NULL);
    const bson_t *document;
    int rows = 0;
    for (; mongoc_cursor_next(cursor, &document); rows++) {
        bson_iter_t field;
        uint32_t length = 0;
        const uint8_t *value;
        if (bson_iter_init_find(&field, document, "v")) bson_iter_binary(&field, NULL, &length, &value);
        check(length == table->value_bytes, "wrong value length at %s", key);
    }
    bson_error_t error;
    check(!mongoc_cursor_error(cursor, &error), "%s", error.message);
    check(rows > 0, "%s is missing", key);
    mongoc_cursor_destroy(cursor);
    bson_destroy(filter);
    bson_destroy(options);
}

static void get(void *client, const struct table *table, const char *key) {
    bson_t *options = BCON_NEW("limit", BCON_INT64(1), "singleBatch", BCON_BOOL(true));
    find(client, table, key, BCON_NEW("_id", BCON_UTF8(key)), options);
}

static void scan(void *client, const struct table *table, const char *key, int rows) {
    bson_t *options = BCON_NEW("sort", "{", "_id", BCON_INT32(1), "}", "limit", BCON_INT64(rows));
    find(client, table, key, BCON_NEW("_id", "{", "$gte", BCON_UTF8(key), "}"), options);
}

const struct driver mongodb = {"mongodb", admin, connect_client, put, get, scan};
