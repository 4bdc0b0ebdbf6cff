// Copies one file to or from NATS's object store, with its official Go client.
//
// Usage: nats_object URL create | upload FILE CHUNK_BYTES | download FILE
package main

import (
	"io"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	connection := must(nats.Connect(os.Args[1]))
	defer connection.Close()
	if os.Args[2] == "create" {
		must(must(connection.JetStream()).CreateObjectStore(&nats.ObjectStoreConfig{Bucket: "files", Replicas: 3}))
		return
	}
	store := must(must(connection.JetStream(nats.MaxWait(10 * time.Minute))).ObjectStore("files"))
	if os.Args[2] == "upload" {
		options := &nats.ObjectMetaOptions{ChunkSize: uint32(must(strconv.Atoi(os.Args[4])))}
		must(store.Put(&nats.ObjectMeta{Name: "file", Opts: options}, must(os.Open(os.Args[3]))))
	} else {
		must(io.Copy(must(os.Create(os.Args[3])), must(store.Get("file"))))
	}
}
