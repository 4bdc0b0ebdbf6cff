// Writes and reads 1,000 keys with one connection of clientv3, each with another timeout.
// Usage: go_client ENDPOINT AUTHORITY [COMPRESSOR]
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"go.etcd.io/etcd/clientv3"
	"google.golang.org/grpc"
	_ "google.golang.org/grpc/encoding/gzip"
)

func main() {
	options := []grpc.DialOption{grpc.WithAuthority(os.Args[2])}
	if len(os.Args) > 3 {
		options = append(options, grpc.WithDefaultCallOptions(grpc.UseCompressor(os.Args[3])))
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{os.Args[1]},
		DialTimeout: 5 * time.Second,
		DialOptions: options,
	})
	if err != nil {
		log.Fatal(err)
	}
	for n := 0; n < 1000; n++ {
		call, cancel := context.WithTimeout(context.Background(), 5*time.Second+time.Duration(n)*time.Millisecond)
		key, value := fmt.Sprintf("key-%d", n), fmt.Sprintf("%01000d", n)
		if _, err := client.Put(call, key, value); err != nil {
			log.Fatalf("put %d: %v", n, err)
		}
		found, err := client.Get(call, key)
		if err != nil {
			log.Fatalf("get %d: %v", n, err)
		}
		if len(found.Kvs) != 1 || string(found.Kvs[0].Value) != value {
			log.Fatalf("get %d: %v", n, found.Kvs)
		}
		cancel()
	}
	if lease, err := client.Grant(context.Background(), 60); err != nil {
		log.Fatalf("grant: %v", err)
	} else if _, err := client.KeepAliveOnce(context.Background(), lease.ID); err != nil {
		log.Fatalf("keep alive: %v", err)
	}
}
