// Checks watches, mutexes and elections of clientv3 on a cluster of three members.
// Usage: go_watches LEADER FOLLOWER FOLLOWER
//
// The program prints "kill ENDPOINT" or "start ENDPOINT", and waits for a line on standard input that
// confirms the action.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
)

var ctx context.Context

// The packages of etcd redirect the default logger.
var logger = log.New(os.Stderr, "", 0)

func main() {
	var cancel context.CancelFunc
	ctx, cancel = context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	members := os.Args[1:]
	manyWatches(connect(members[1]))
	fragments(connect(members[1]))
	progress(connect(members[1]))
	mutex(members)
	election(members)
	resume(members)
	requireLeader(members)
}

func must[T any](value T, err error) T {
	expect(err == nil, "%v", err)
	return value
}

func expect(condition bool, format string, values ...any) {
	if !condition {
		logger.Panicf(format, values...)
	}
}

// The client accepts messages of up to 4 MiB, the default of most gRPC libraries.
func connect(endpoints ...string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: endpoints, MaxCallRecvMsgSize: 4 << 20}))
}

func control(action, endpoint string) {
	fmt.Println(action, endpoint)
	must(fmt.Scanln(new(string)))
}

// Puts a new value exactly once, also during an election. Returns the revision of the store afterwards.
func write(client *clientv3.Client, key, value string) int64 {
	for {
		written := clientv3.Compare(clientv3.Value(key), "=", value)
		response, err := client.Txn(ctx).If(written).Else(clientv3.OpPut(key, value)).Commit()
		if err == nil {
			return response.Header.Revision
		}
		expect(ctx.Err() == nil, "put %s: %v", key, err)
		time.Sleep(50 * time.Millisecond)
	}
}

func next(watch clientv3.WatchChan) clientv3.WatchResponse {
	response, open := <-watch
	expect(open && response.Err() == nil, "watch ended: %v, %v", response.Err(), ctx.Err())
	return response
}

// Expects exactly the values from `first` to `last` as the next events.
func expectValues(watch clientv3.WatchChan, first, last int) {
	for first <= last {
		for _, event := range next(watch).Events {
			expect(first <= last && string(event.Kv.Value) == strconv.Itoa(first), "expected value %d, got %v", first, event)
			first++
		}
	}
}

// All watches of a client share one stream. Half of them are canceled between two writes.
func manyWatches(client *clientv3.Client) {
	const count, keys = 2000, 20
	writeAll := func(value string) {
		for key := 0; key < keys; key++ {
			write(client, fmt.Sprint("many/", key), value)
		}
	}
	start := write(client, "many", "start")
	writeAll("1")
	canceled, cancel := context.WithCancel(ctx)
	var watches []clientv3.WatchChan
	for n := 0; n < count; n++ {
		parent := []context.Context{ctx, canceled}[n/(count/2)]
		watches = append(watches, client.Watch(parent, fmt.Sprint("many/", n%keys), clientv3.WithRev(start)))
	}
	writeAll("2")
	for _, watch := range watches {
		expectValues(watch, 1, 2)
	}
	cancel()
	writeAll("3")
	for _, watch := range watches[:count/2] {
		expectValues(watch, 3, 3)
	}
	logger.Println(count, "watches on one stream")
}

// One revision has twice the bytes that the client accepts in a message. The client joins the fragments.
func fragments(client *clientv3.Client) {
	const keys, size = 16, 512 << 10
	var revision int64
	for key := 0; key < keys; key++ {
		revision = write(client, fmt.Sprint("large/", key), strings.Repeat("v", size))
	}
	watch := func() clientv3.WatchChan {
		start := clientv3.WithRev(revision + 1)
		return client.Watch(ctx, "large/", start, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithFragment())
	}
	check := func(watch clientv3.WatchChan) {
		events := next(watch).Events
		expect(len(events) == keys, "expected %d events, got %d", keys, len(events))
		for _, event := range events {
			expect(len(event.PrevKv.Value) == size, "previous value of %s has %d bytes", event.Kv.Key, len(event.PrevKv.Value))
		}
	}
	live := watch()
	must(client.Delete(ctx, "large/", clientv3.WithPrefix()))
	check(live)
	// From the history.
	check(watch())
	logger.Println("fragments")
}

// A progress notification reaches the revision of another key, and follows all events up to its revision.
func progress(client *clientv3.Client) {
	watch := client.Watch(ctx, "progress", clientv3.WithRev(write(client, "other", "0")))
	for n := 1; n <= 20; n++ {
		write(client, "progress", strconv.Itoa(n))
		revision := write(client, "other", strconv.Itoa(n))
		for events, notified := 0, int64(0); notified < revision; {
			// etcd ignores the request while a watch of the stream is behind.
			expect(client.RequestProgress(ctx) == nil, "progress request failed")
			select {
			case response, open := <-watch:
				expect(open && response.Err() == nil, "watch ended: %v", response.Err())
				events += len(response.Events)
				if response.IsProgressNotify() {
					notified = response.Header.Revision
					expect(notified < revision-1 || events == 1, "progress to %d after %d events", notified, events)
				}
			case <-time.After(100 * time.Millisecond):
			}
		}
	}
	logger.Println("progress requests")
}

func session(endpoint string) *concurrency.Session {
	return must(concurrency.NewSession(connect(endpoint), concurrency.WithTTL(600)))
}

// Two sessions on each member increment a counter with a get and a put.
func mutex(members []string) {
	const sessions, increments = 6, 10
	var group sync.WaitGroup
	var owners int32
	client := connect(members[0])
	write(client, "counter", "0")
	for n := 0; n < sessions; n++ {
		group.Add(1)
		go func(session *concurrency.Session) {
			defer group.Done()
			mutex := concurrency.NewMutex(session, "mutex")
			for n := 0; n < increments; n++ {
				must(0, mutex.Lock(ctx))
				expect(atomic.AddInt32(&owners, 1) == 1, "mutex has two owners")
				value := must(strconv.Atoi(string(must(session.Client().Get(ctx, "counter")).Kvs[0].Value)))
				write(session.Client(), "counter", strconv.Itoa(value+1))
				atomic.AddInt32(&owners, -1)
				must(0, mutex.Unlock(ctx))
			}
		}(session(members[n%len(members)]))
	}
	group.Wait()
	value := string(must(client.Get(ctx, "counter")).Kvs[0].Value)
	expect(value == strconv.Itoa(sessions*increments), "counter is %s", value)
	logger.Println("mutex")
}

// The second candidate wins when the session of the first one ends.
func election(members []string) {
	firstSession := session(members[0])
	first, second := concurrency.NewElection(firstSession, "election"), concurrency.NewElection(session(members[1]), "election")
	leaders := concurrency.NewElection(session(members[2]), "election").Observe(ctx)
	observe := func(value string) {
		leader := <-leaders
		expect(len(leader.Kvs) == 1 && string(leader.Kvs[0].Value) == value, "expected leader %s, got %v", value, leader.Kvs)
	}
	must(0, first.Campaign(ctx, "first"))
	observe("first")
	won := make(chan error, 1)
	go func() { won <- second.Campaign(ctx, "second") }()
	must(0, first.Proclaim(ctx, "changed"))
	observe("changed")
	expect(len(won) == 0, "election has two leaders")
	must(0, firstSession.Close())
	must(0, <-won)
	observe("second")
	logger.Println("election")
}

// The member of a watch is killed during writes. The client continues the watch on another member.
func resume(members []string) {
	writer, watcher := connect(members[1]), connect(members[0])
	watch := watcher.Watch(ctx, "resume", clientv3.WithRev(write(writer, "resume", "0")))
	expectValues(watch, 0, 0)
	// The stream stays on its connection.
	watcher.SetEndpoints(members...)
	killed, last := make(chan bool, 1), make(chan int)
	go func() {
		n := 1
		for ; len(killed) == 0; n++ {
			write(writer, "resume", strconv.Itoa(n))
		}
		write(writer, "resume", strconv.Itoa(n))
		last <- n
	}()
	received := 0
	for received < 20 {
		for _, event := range next(watch).Events {
			received++
			expect(string(event.Kv.Value) == strconv.Itoa(received), "expected value %d, got %v", received, event)
		}
	}
	control("kill", members[0])
	killed <- true
	expectValues(watch, received+1, <-last)
	logger.Println("watch resumed after its member was killed")
}

// Only one member is left. It ends the watch that requires a leader, and keeps the other one.
func requireLeader(members []string) {
	client := connect(members[1])
	start := clientv3.WithRev(write(client, "quorum", "1"))
	strict, plain := client.Watch(clientv3.WithRequireLeader(ctx), "quorum", start), client.Watch(ctx, "quorum", start)
	expectValues(strict, 1, 1)
	control("kill", members[2])
	response := <-strict
	expect(response.Err() == rpctypes.ErrNoLeader, "expected no leader, got %v, %v", response.Err(), ctx.Err())
	control("start", members[0])
	write(client, "quorum", "2")
	expectValues(plain, 1, 2)
	logger.Println("watch that requires a leader ended without a quorum")
}
