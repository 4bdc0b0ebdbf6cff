// Load generator of watch.py. It prints a JSON line after each phase, and waits for a line on standard input
// before the next one.
//
// The watchers speak HTTP/2 directly and decode only ids and revisions, because they share the cores with the
// servers.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
)

var (
	leader      = flag.String("leader", "", "member that receives the puts")
	member      = flag.String("member", "", "member that serves the watches")
	watchers    = flag.Int("watchers", 1, "watchers, including the slow ones")
	slow        = flag.Int("slow", 0, "watchers that do not read; if not 0, measure memory instead of latency")
	connections = flag.Int("connections", 0, "connections for one stream per watcher; 0: all watches share one stream")
	valueBytes  = flag.Int("value-bytes", 64, "size of the values")
	seconds     = flag.Float64("seconds", 3, "duration of the latency measurement")
)

const (
	// Windows of HTTP/2's flow control. A stream receives less than `wide` in total.
	narrow, wide = 1<<16 - 1, 1<<31 - 1
	// A slow watcher watches one of this number of prefixes.
	prefixes = 20
	// Longest wait for a put, or for the next event.
	timeout = time.Minute
)

func must[T any](value T, err error) T {
	if err != nil {
		fail("%v", err)
	}
	return value
}

func fail(format string, values ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", values...)
	os.Exit(1)
}

func report(result map[string]any) {
	must(0, json.NewEncoder(os.Stdout).Encode(result))
	must(fmt.Scanln(new(string)))
}

// Counts the `created` responses and the events that watchers have yet to receive.
type countdown struct {
	left atomic.Int64
	done chan time.Time
}

func newCountdown() *countdown {
	return &countdown{done: make(chan time.Time, 1)}
}

func (c *countdown) subtract(count int64) {
	if left := c.left.Add(-count); left < 0 {
		fail("received %d events too many", -left)
	} else if left == 0 && count > 0 {
		c.done <- time.Now()
	}
}

// Returns the time at which the count reached 0.
func (c *countdown) wait() time.Time {
	timer := time.NewTicker(timeout)
	defer timer.Stop()
	for {
		before := c.left.Load()
		select {
		case end := <-c.done:
			return end
		case <-timer.C:
			if c.left.Load() == before {
				fail("%d responses are missing after %v without progress", before, timeout)
			}
		}
	}
}

type connection struct {
	// Protects the writes of `framer`.
	sync.Mutex
	framer   *http2.Framer
	expected *countdown
}

// Opens a connection with one stream for each list of watches. Returns when all watches exist.
func open(streams [][]*pb.WatchCreateRequest, window uint32, expected *countdown) *connection {
	socket := must(net.Dial("tcp", *member))
	must(socket.Write([]byte(http2.ClientPreface)))
	c := &connection{framer: http2.NewFramer(socket, bufio.NewReaderSize(socket, 256<<10)), expected: expected}
	c.framer.SetReuseFrames()
	must(0, c.framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window}))
	must(0, c.framer.WriteWindowUpdate(0, wide-narrow))
	go c.read()
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	id := int64(0)
	for n, watches := range streams {
		stream := uint32(2*n + 1)
		headers.Reset()
		for _, field := range [][2]string{
			{":method", "POST"}, {":scheme", "http"}, {":path", "/etcdserverpb.Watch/Watch"}, {":authority", *member},
			{"content-type", "application/grpc"}, {"te", "trailers"},
		} {
			must(0, encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]}))
		}
		c.write(func() error {
			return c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: headers.Bytes(), EndHeaders: true})
		})
		// One request at a time always fits into the server's window.
		for _, watch := range watches {
			id++
			watch.WatchId = id
			message := must((&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: watch}}).Marshal())
			message = append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
			expected.left.Add(1)
			c.write(func() error { return c.framer.WriteData(stream, false, message) })
			expected.wait()
		}
	}
	return c
}

func (c *connection) write(frame func() error) {
	c.Lock()
	defer c.Unlock()
	must(0, frame())
}

func (c *connection) read() {
	// The incomplete message of each stream, and the last revision of each watch.
	partial, revisions := map[uint32][]byte{}, map[uint64]uint64{}
	for {
		switch frame := must(c.framer.ReadFrame()).(type) {
		case *http2.DataFrame:
			data, count := append(partial[frame.StreamID], frame.Data()...), int64(0)
			rest := data
			for len(rest) >= 5 {
				end := 5 + int(binary.BigEndian.Uint32(rest[1:]))
				if end > len(rest) {
					break
				}
				count += countResponse(rest[5:end], revisions)
				rest = rest[end:]
			}
			if len(rest) < len(data) {
				data = append(data[:0], rest...)
			}
			partial[frame.StreamID] = data
			c.expected.subtract(count)
		case *http2.SettingsFrame:
			if !frame.IsAck() {
				c.write(c.framer.WriteSettingsAck)
			}
		case *http2.PingFrame:
			c.write(func() error { return c.framer.WritePing(true, frame.Data) })
		case *http2.HeadersFrame:
			if frame.StreamEnded() {
				fail("server ended a stream: %v", must(hpack.NewDecoder(4096, nil).DecodeFull(frame.HeaderBlockFragment())))
			}
		case *http2.RSTStreamFrame, *http2.GoAwayFrame:
			fail("server ended a stream: %v", frame)
		}
	}
}

// Splits the first field off a protobuf message. The messages of a watch have only numbers and bytes.
func field(message []byte) (tag, number uint64, content, rest []byte) {
	key, a := binary.Uvarint(message)
	number, b := binary.Uvarint(message[a:])
	if rest = message[a+b:]; key&7 == 2 {
		content, rest = rest[:number], rest[number:]
	}
	return key >> 3, number, content, rest
}

func find(message []byte, wanted uint64) (number uint64, content []byte) {
	for tag := uint64(0); tag != wanted; {
		tag, number, content, message = field(message)
	}
	return number, content
}

// Counts `created` and the events in a WatchResponse. Checks that the revisions of a watch ascend.
func countResponse(message []byte, revisions map[uint64]uint64) (count int64) {
	const watchID, created, canceled, events, kv, modRevision = 2, 3, 4, 11, 2, 3
	id, _ := find(message, watchID)
	for rest := message; len(rest) > 0; {
		tag, _, event, next := field(rest)
		switch rest = next; tag {
		case canceled:
			fail("server canceled a watch: %q", message)
		case created:
			count++
		case events:
			_, pair := find(event, kv)
			revision, _ := find(pair, modRevision)
			if revision <= revisions[id] {
				fail("received revision %d after %d", revision, revisions[id])
			}
			revisions[id] = revision
			count++
		}
	}
	return count
}

// Creates watches of single keys as --connections describes.
func watchKeys(count int, key func(int) []byte) *countdown {
	all := make([][][]*pb.WatchCreateRequest, *connections)
	var shared []*pb.WatchCreateRequest
	for n := 0; n < count; n++ {
		if watch := (&pb.WatchCreateRequest{Key: key(n)}); *connections == 0 {
			shared = append(shared, watch)
		} else {
			all[n%*connections] = append(all[n%*connections], []*pb.WatchCreateRequest{watch})
		}
	}
	if *connections == 0 {
		all = append(all, [][]*pb.WatchCreateRequest{shared})
	}
	expected := newCountdown()
	for _, streams := range all {
		open(streams, wide, expected)
	}
	return expected
}

// Puts one key again and again, each time after all watchers have received the previous event.
func latency(put func([]byte)) {
	key := []byte("key")
	expected := watchKeys(*watchers, func(int) []byte { return key })
	run := func(seconds float64) (milliseconds []float64) {
		for began := time.Now(); time.Since(began).Seconds() < seconds; time.Sleep(time.Millisecond) {
			expected.left.Add(int64(*watchers))
			sent := time.Now()
			put(key)
			milliseconds = append(milliseconds, expected.wait().Sub(sent).Seconds()*1000)
		}
		return milliseconds
	}
	run(*seconds / 10)
	report(nil)
	report(map[string]any{"milliseconds": run(*seconds)})
}

// Puts the key of each fast watcher once. The slow watchers leave the window of their streams closed until
// the puts have ended.
func memory(put func([]byte)) {
	count := *watchers - *slow
	key := func(n int) []byte { return []byte(fmt.Sprintf("%d/%d", n%prefixes, n)) }
	fast, backlog, events := watchKeys(count, key), newCountdown(), 0
	var stalled []*connection
	for n := 0; n < *slow; n++ {
		prefix := fmt.Sprint(n % prefixes)
		watch := &pb.WatchCreateRequest{Key: []byte(prefix + "/"), RangeEnd: []byte(prefix + "0")}
		stalled = append(stalled, open([][]*pb.WatchCreateRequest{{watch}}, narrow, backlog))
		events += (count - n%prefixes + prefixes - 1) / prefixes
	}
	report(nil)

	fast.left.Add(int64(count))
	backlog.left.Add(int64(events))
	const writers = 16
	for writer := 0; writer < writers; writer++ {
		go func(n int) {
			for ; n < count; n += writers {
				put(key(n))
			}
		}(writer)
	}
	fast.wait()
	report(map[string]any{"bytes_written": count * *valueBytes})

	began := time.Now()
	for _, c := range stalled {
		c.write(func() error { return c.framer.WriteWindowUpdate(1, wide-narrow) })
	}
	report(map[string]any{"seconds": backlog.wait().Sub(began).Seconds(), "events": events})
}

func main() {
	flag.Parse()
	client := pb.NewKVClient(must(grpc.Dial(*leader, grpc.WithInsecure())))
	value := make([]byte, *valueBytes)
	rand.Read(value)
	put := func(key []byte) {
		call, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		must(client.Put(call, &pb.PutRequest{Key: key, Value: value}))
	}
	if *slow == 0 {
		latency(put)
	} else {
		memory(put)
	}
}
