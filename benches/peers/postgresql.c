// PostgreSQL: one connection per client, with prepared statements and binary parameters.

#include <libpq-fe.h>
#include <stdio.h>
#include <string.h>

#include "driver.h"

enum { TEXT, BINARY };

static PGconn *open_connection(const char *address) {
    PGconn *connection = PQconnectdb(address);
    check(PQstatus(connection) == CONNECTION_OK, "%s", PQerrorMessage(connection));
    return connection;
}

static PGresult *checked(PGresult *result) {
    ExecStatusType status = PQresultStatus(result);
    check(status == PGRES_COMMAND_OK || status == PGRES_TUPLES_OK, "%s", PQresultErrorMessage(result));
    return result;
}

// `target` is a database, and `request` is SQL. Prints the first column.
static void admin(const char *address, const char *target, const char *request) {
    char settings[256];
    snprintf(settings, sizeof settings, "%s dbname=%s", address, target);
    PGresult *result = checked(PQexec(open_connection(settings), request));
    for (int row = 0; row < PQntuples(result); row++) puts(PQgetvalue(result, row, 0));
}

static void prepare(PGconn *connection, const char *name, const char *format, const struct table *table) {
    char sql[256];
    snprintf(sql, sizeof sql, format, table->name);
    PQclear(checked(PQprepare(connection, name, sql, 0, NULL)));
}

static void *connect_client(const char *address, const struct table *table) {
    PGconn *connection = open_connection(address);
    prepare(connection, "put", "insert into %s values ($1, $2)", table);
    prepare(connection, "get", "select k, v from %s where k = $1", table);
    prepare(connection, "scan", "select k, v from %s where k >= $1 order by k limit $2", table);
    return connection;
}

static void put(void *client, const struct table *table, const char *key, const char *value) {
    const char *parameters[] = {key, value};
    int lengths[] = {strlen(key), table->value_bytes}, formats[] = {BINARY, BINARY};
    PQclear(checked(PQexecPrepared(client, "put", 2, parameters, lengths, formats, BINARY)));
}

static void check_rows(PGresult *result, const struct table *table, const char *key) {
    check(PQntuples(checked(result)) > 0, "%s is missing", key);
    for (int row = 0; row < PQntuples(result); row++) {
        check((size_t)PQgetlength(result, row, 1) == table->value_bytes, "wrong value length at %s", key);
    }
    PQclear(result);
}

static void get(void *client, const struct table *table, const char *key) {
    int length = strlen(key), format = BINARY;
    check_rows(PQexecPrepared(client, "get", 1, &key, &length, &format, BINARY), table, key);
}

static void scan(void *client, const struct table *table, const char *key, int rows) {
    char limit[16];
    snprintf(limit, sizeof limit, "%d", rows);
    const char *parameters[] = {key, limit};
    int lengths[] = {strlen(key), 0}, formats[] = {BINARY, TEXT};
    check_rows(PQexecPrepared(client, "scan", 2, parameters, lengths, formats, BINARY), table, key);
}

const struct driver postgresql = {"postgresql", admin, connect_client, put, get, scan};
