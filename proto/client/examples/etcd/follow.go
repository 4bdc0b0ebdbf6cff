// Prints the keys with a prefix, and then each of their changes. If a member ends, it continues on another one.
// Usage: go mod init follow && go mod tidy && go run . ENDPOINT,... PREFIX
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: follow ENDPOINT,... PREFIX")
	}
	endpoints, prefix := strings.Split(os.Args[1], ","), os.Args[2]
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialKeepAliveTime: 10 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	current, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	cancel()
	if err != nil {
		log.Fatal(err)
	}
	for _, kv := range current.Kvs {
		fmt.Printf("PUT %s %s\n", kv.Key, kv.Value)
	}
	// The watch starts directly after the revision of the read, so it neither misses nor repeats a change.
	next := current.Header.Revision + 1
	// A member that is cut off from the leader then ends the watch, instead of sending no events.
	ctx = clientv3.WithRequireLeader(context.Background())
	for ; ; time.Sleep(time.Second) {
		for update := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(next)) {
			if update.CompactRevision != 0 {
				log.Fatal(update.Err())
			} else if update.Err() != nil {
				log.Print("watching again: ", update.Err())
			}
			for _, event := range update.Events {
				fmt.Printf("%s %s %s\n", event.Type, event.Kv.Key, event.Kv.Value)
				next = event.Kv.ModRevision + 1
			}
		}
	}
}
