// The load generator for the stores that the `peers` suite compares with Nezha. It is written in C because
// it shares the cores with the servers, and because all four stores have a C library.
//
// As in `kvctl bench ycsb`, each client has one request in flight, keys arrive in random order, and each
// value is a random slice of one pool. benches/suite/peers/comparison.py compiles and runs this program.

#include <fcntl.h>
#include <malloc.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#include "driver.h"

static const char USAGE[] =
    "usage: peers STORE ADDRESS admin TARGET REQUEST\n"
    "       peers STORE ADDRESS OPERATION TABLE KEYS VALUE_BYTES POOL_FILE CLIENTS ROWS WARMUP SECONDS SEED\n"
    "put and get-all visit each key once; get and scan choose keys uniformly until the time is up";

enum operation { PUT, GET_ALL, GET, SCAN, OPERATION_COUNT };
static const char *const OPERATION_NAMES[] = {"put", "get-all", "get", "scan"};

// Set before the clients start.
static struct {
    const struct driver *driver;
    enum operation operation;
    struct table table;
    uint64_t keys;
    const char *pool;
    size_t pool_bytes;
    int scan_rows;
    uint64_t seed;
    // Requests count if they complete after `begin`, and none starts after `end`. In the seconds of `now`.
    double begin, end;
} run;

static atomic_uint_fast64_t started, completed;
static pthread_barrier_t start_line;

void check(bool ok, const char *format, ...) {
    if (ok) return;
    va_list arguments;
    va_start(arguments, format);
    vfprintf(stderr, format, arguments);
    va_end(arguments);
    fputc('\n', stderr);
    // Other threads still use the libraries, so their exit handlers must not run.
    _exit(1);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// A bijection that spreads consecutive numbers (the finalizer of splitmix64).
static uint64_t mix(uint64_t x) {
    x += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

static void *run_client(void *client) {
    bool visits_each_key = run.operation == PUT || run.operation == GET_ALL;
    pthread_barrier_wait(&start_line);
    while (now() < run.end) {
        uint64_t request = started++;
        if (visits_each_key && request >= run.keys) break;
        uint64_t random = mix(mix(run.seed) + request);
        char key[32];
        snprintf(key, sizeof key, "user%ju", (uintmax_t)mix(visits_each_key ? request : random % run.keys));

        if (run.operation == PUT) {
            size_t offset = random % (run.pool_bytes - run.table.value_bytes);
            run.driver->put(client, &run.table, key, run.pool + offset);
        } else if (run.operation == SCAN) {
            run.driver->scan(client, &run.table, key, run.scan_rows);
        } else {
            run.driver->get(client, &run.table, key);
        }
        if (now() >= run.begin) completed++;
    }
    return NULL;
}

static void map_pool(const char *path) {
    int file = open(path, O_RDONLY);
    check(file >= 0, "cannot open %s: %m", path);
    run.pool_bytes = lseek(file, 0, SEEK_END);
    check(run.pool_bytes > run.table.value_bytes, "%s must be larger than a value", path);
    run.pool = mmap(NULL, run.pool_bytes, PROT_READ, MAP_PRIVATE | MAP_POPULATE, file, 0);
    check(run.pool != MAP_FAILED, "cannot map %s: %m", path);
}

// Prints the result as JSON. Connecting is not part of the measured time.
static void measure(const char *address, int clients, double warmup, double seconds) {
    pthread_t threads[clients];
    pthread_barrier_init(&start_line, NULL, clients + 1);
    for (int i = 0; i < clients; i++) {
        int error = pthread_create(&threads[i], NULL, run_client, run.driver->connect(address, &run.table));
        check(!error, "cannot start client %d: %s", i, strerror(error));
    }
    run.begin = now() + warmup;
    run.end = run.begin + seconds;
    pthread_barrier_wait(&start_line);
    for (int i = 0; i < clients; i++) pthread_join(threads[i], NULL);
    printf("{\"ops\": %ju, \"seconds\": %f}\n", (uintmax_t)completed, now() - run.begin);
}

static const struct driver *driver_named(const char *name) {
    const struct driver *drivers[] = {&postgresql, &mongodb, &nats, &ceph, NULL}, **driver = drivers;
    while (*driver && strcmp((*driver)->name, name)) driver++;
    check(*driver, "unknown store %s", name);
    return *driver;
}

static enum operation operation_named(const char *name) {
    enum operation operation = PUT;
    while (operation < OPERATION_COUNT && strcmp(OPERATION_NAMES[operation], name)) operation++;
    check(operation < OPERATION_COUNT, "unknown operation %s", name);
    return operation;
}

int main(int argc, char **argv) {
    bool is_admin = argc == 6 && !strcmp(argv[3], "admin");
    check(is_admin || argc == 13, "%s", USAGE);
    run.driver = driver_named(argv[1]);
    // Keep freed memory, because large responses would otherwise cost a page fault for each 4 KiB.
    mallopt(M_MMAP_THRESHOLD, 32 << 20);
    mallopt(M_TRIM_THRESHOLD, 1 << 30);
    mallopt(M_TOP_PAD, 64 << 20);

    if (is_admin) {
        run.driver->admin(argv[2], argv[4], argv[5]);
    } else {
        run.operation = operation_named(argv[3]);
        check(run.operation != SCAN || run.driver->scan, "%s has no scans", run.driver->name);
        run.table = (struct table){.name = argv[4], .value_bytes = atol(argv[6])};
        run.keys = atol(argv[5]);
        map_pool(argv[7]);
        run.scan_rows = atoi(argv[9]);
        run.seed = atol(argv[12]);
        measure(argv[2], atoi(argv[8]), atof(argv[10]), atof(argv[11]));
    }
    // The libraries have threads of their own, and exiting closes their connections.
    fflush(stdout);
    _exit(0);
}
