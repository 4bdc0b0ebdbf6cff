// Runs writers, a watcher and the users of two locks, which stay connected while their cluster is replaced.
// Usage: go_round_trip ENDPOINT...
//
// For each line on standard input, the program waits until all clients have made progress, compares the store
// with their responses, and prints the names of the failed checks in one line. Details go to standard error.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"reflect"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	"go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	data     = "/app/data/"
	heldLock = "/app/held"
	// Seconds; longer than any move.
	ttl     = 240
	timeout = 2 * time.Minute
	pause   = 20 * time.Millisecond
)

var (
	ctx = context.Background()
	// The packages of etcd redirect the default logger.
	logger = log.New(os.Stderr, "", 0)
	// A check locks it to pause the writers.
	writing sync.RWMutex
	// Names of the failed checks.
	failed sync.Map
)

func expect(condition bool, check, format string, values ...any) {
	if !condition {
		if _, isKnown := failed.LoadOrStore(check, nil); !isKnown {
			logger.Printf(check+": "+format, values...)
		}
	}
}

// Repeats a call until it succeeds.
func retry[T any](call func() (T, error)) T {
	for end := time.Now().Add(timeout); ; time.Sleep(pause) {
		value, err := call()
		if err == nil {
			return value
		}
		if time.Now().After(end) {
			logger.Panic(err)
		}
	}
}

func waitFor(what string, condition func() bool) {
	for end := time.Now().Add(timeout); !condition(); time.Sleep(pause) {
		if time.Now().After(end) {
			logger.Panicf("timeout waiting for %s", what)
		}
	}
}

// Turns a watch that is refused for its token into a broken stream, which the client resumes after a login. Otherwise
// clientv3 3.4.23 reads both the old and a new stream, and can panic when they break, also with etcd.
type singleStream struct{ grpc.ClientStream }

func (s singleStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if response, isWatch := message.(*etcdserverpb.WatchResponse); isWatch {
		switch response.CancelReason {
		case rpctypes.ErrGRPCInvalidAuthToken.Error(), rpctypes.ErrGRPCAuthOldRevision.Error():
			return rpctypes.ErrGRPCStopped
		}
	}
	return err
}

func openStream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, options...)
	return singleStream{stream}, err
}

func connect() *clientv3.Client {
	config := clientv3.Config{Endpoints: os.Args[1:], Username: "app", Password: "app-password"}
	config.DialOptions = []grpc.DialOption{grpc.WithChainStreamInterceptor(openStream)}
	return retry(func() (*clientv3.Client, error) { return clientv3.New(config) })
}

func get(client *clientv3.Client, key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return retry(func() (*clientv3.GetResponse, error) { return client.Get(ctx, key, options...) })
}

type row struct {
	value    string
	revision int64
}

// Returns the keys of the writers, and the revision of the store.
func list(client *clientv3.Client) (map[string]row, int64) {
	rows, response := map[string]row{}, get(client, data, clientv3.WithPrefix())
	for _, kv := range response.Kvs {
		rows[string(kv.Key)] = row{string(kv.Value), kv.ModRevision}
	}
	return rows, response.Header.Revision
}

// Creates a key exactly once, and returns its revision.
func create(client *clientv3.Client, key string) int64 {
	absent := clientv3.Compare(clientv3.Version(key), "=", 0)
	response := retry(func() (*clientv3.TxnResponse, error) {
		return client.Txn(ctx).If(absent).Then(clientv3.OpPut(key, key)).Else(clientv3.OpGet(key)).Commit()
	})
	if response.Succeeded {
		return response.Header.Revision
	}
	return response.Responses[0].GetResponseRange().Kvs[0].ModRevision
}

// Creates keys, and deletes every third one later.
type writer struct {
	rounds atomic.Int64
	// A deleted key has an empty row.
	acknowledged map[string]row
	longestRound time.Duration
}

func (w *writer) run(client *clientv3.Client, id int) {
	key := func(round int64) string { return fmt.Sprint(data, id, "/", round) }
	for round, last := int64(0), int64(0); ; round = w.rounds.Add(1) {
		writing.RLock()
		began := time.Now()
		revision := create(client, key(round))
		expect(revision > last, "revisions", "revision %d follows %d", revision, last)
		w.acknowledged[key(round)], last = row{key(round), revision}, revision
		if round%3 == 2 {
			retry(func() (any, error) { return client.Delete(ctx, key(round-2)) })
			w.acknowledged[key(round-2)] = row{}
		}
		if elapsed := time.Since(began); elapsed > w.longestRound {
			w.longestRound = elapsed
		}
		writing.RUnlock()
		time.Sleep(pause)
	}
}

// Keeps a copy of the keys of the writers. Lists them again only if the store reports a compaction.
type watcher struct {
	sync.Mutex
	rows            map[string]row
	revision, lists atomic.Int64
}

func (w *watcher) run(client *clientv3.Client) {
	for mustList := true; ; time.Sleep(pause) {
		if mustList {
			rows, revision := list(client)
			w.Lock()
			w.rows, mustList = rows, false
			w.revision.Store(revision)
			w.lists.Add(1)
			w.Unlock()
		}
		// A new stream, because a stream keeps the token with which it was opened.
		stream := clientv3.NewWatcher(client)
		for response := range stream.Watch(ctx, data, clientv3.WithPrefix(), clientv3.WithRev(w.revision.Load()+1)) {
			mustList = mustList || response.CompactRevision != 0
			for _, event := range response.Events {
				w.apply(event)
			}
		}
		stream.Close()
	}
}

func (w *watcher) apply(event *clientv3.Event) {
	w.Lock()
	defer w.Unlock()
	key, revision := string(event.Kv.Key), event.Kv.ModRevision
	expect(revision > w.revision.Swap(revision), "watcher", "repeated event at revision %d", revision)
	if event.Type == clientv3.EventTypeDelete {
		delete(w.rows, key)
	} else {
		w.rows[key] = row{string(event.Kv.Value), revision}
	}
}

func newSession() *concurrency.Session {
	client := connect()
	return retry(func() (*concurrency.Session, error) { return concurrency.NewSession(client, concurrency.WithTTL(ttl)) })
}

// Takes and releases a lock in a loop.
func contend(session *concurrency.Session, owners, rounds *atomic.Int64) {
	for mutex := concurrency.NewMutex(session, "/app/busy"); ; time.Sleep(pause) {
		limited, cancel := context.WithTimeout(ctx, 3*time.Second)
		if mutex.Lock(limited) == nil {
			expect(owners.Add(1) == 1, "locks", "the busy lock has two owners")
			time.Sleep(pause)
			owners.Add(-1)
			retry(func() (any, error) { return nil, mutex.Unlock(ctx) })
			rounds.Add(1)
		}
		cancel()
	}
}

// Takes a lock for the whole run, while another client waits for it. Returns the check of the lock and its lease.
func holdLock() func() {
	owner, waiter := newSession(), newSession()
	// The key of the waiter sorts first, so a copy in the order of the keys would make it the owner.
	if fmt.Sprintf("%x", owner.Lease()) < fmt.Sprintf("%x", waiter.Lease()) {
		owner, waiter = waiter, owner
	}
	client, mutex := owner.Client(), concurrency.NewMutex(owner, heldLock)
	retry(func() (any, error) { return nil, mutex.Lock(ctx) })
	go func() {
		for concurrency.NewMutex(waiter, heldLock).Lock(ctx) != nil {
			time.Sleep(pause)
		}
		expect(false, "locks", "the waiter has received the held lock")
	}()
	return func() {
		// The first call of this client after a move, so it still has the token of the other store.
		granted := retry(func() (int64, error) {
			switch response, err := client.KeepAliveOnce(ctx, owner.Lease()); err {
			case nil:
				return response.TTL, nil
			case rpctypes.ErrLeaseNotFound:
				return 0, nil
			default:
				return 0, err
			}
		})
		expect(granted == ttl, "leases", "TTL %d instead of %d", granted, ttl)
		first := get(client, heldLock, clientv3.WithFirstCreate()...).Kvs
		expect(len(first) == 1 && first[0].Lease == int64(owner.Lease()), "locks", "the oldest key is %v", first)
		fenced := retry(func() (*clientv3.TxnResponse, error) { return client.Txn(ctx).If(mutex.IsOwner()).Commit() })
		expect(fenced.Succeeded, "locks", "the key of the owner has another create_revision")
	}
}

func checkPermissions(client *clientv3.Client) {
	isDenied := retry(func() (bool, error) {
		_, err := client.Get(ctx, "/secret")
		if err == rpctypes.ErrPermissionDenied {
			return true, nil
		}
		return false, err
	})
	expect(isDenied, "users", "the user app can read /secret")
}

func checkKeys(client *clientv3.Client, step string, writers []writer, cache *watcher) {
	writing.Lock()
	defer writing.Unlock()
	last := create(client, data+step)
	stored, _ := list(client)
	count, downtime := 0, time.Duration(0)
	for id := range writers {
		w := &writers[id]
		for key, expected := range w.acknowledged {
			expect(stored[key] == expected, "writes", "%s is %v instead of %v", key, stored[key], expected)
		}
		if w.longestRound > downtime {
			downtime = w.longestRound
		}
		count, w.longestRound = count+len(w.acknowledged), 0
	}
	waitFor("the watcher", func() bool { return cache.revision.Load() >= last })
	cache.Lock()
	defer cache.Unlock()
	expect(reflect.DeepEqual(cache.rows, stored), "watcher", "its %d keys differ from the %d stored ones", len(cache.rows), len(stored))
	logger.Printf("downtime %s: %.1f s (%d keys written, %d lists of the watcher)", step, downtime.Seconds(), count, cache.lists.Load())
}

func main() {
	checkHeldLock := holdLock()
	var cache watcher
	go cache.run(connect())
	var owners, lockRounds atomic.Int64
	counters := []*atomic.Int64{&lockRounds}
	writers := make([]writer, 3)
	for id := range writers {
		session := newSession()
		writers[id].acknowledged = map[string]row{}
		counters = append(counters, &writers[id].rounds)
		go writers[id].run(session.Client(), id)
		go contend(session, &owners, &lockRounds)
	}
	for steps := bufio.NewScanner(os.Stdin); steps.Scan(); {
		for _, counter := range counters {
			goal := counter.Load() + 10
			waitFor("the progress of the clients", func() bool { return counter.Load() >= goal })
		}
		client := connect()
		checkHeldLock()
		checkPermissions(client)
		checkKeys(client, steps.Text(), writers, &cache)
		client.Close()
		var names []string
		failed.Range(func(name, _ any) bool {
			names = append(names, name.(string))
			return true
		})
		sort.Strings(names)
		fmt.Println("failed checks:", names)
	}
}
