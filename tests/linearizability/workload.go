package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

const (
	bucket        = "B"
	stream        = "KV_" + bucket
	operationTime = time.Second
)

// What the clients of each server choose from. Behind a partition, one that also writes mostly waits for time-outs,
// so the first only reads: that is where old values are.
var mixes = [][]kind{
	{directGet, directGet, directGet, messageGet},
	{directGet, directGet, messageGet, put, put, compareAndSet, compareAndSet, create},
	{directGet, directGet, messageGet, watch, put, put, compareAndSet, compareAndSet, create},
}

type workload struct {
	history *history
	clients []*client
	paused  atomic.Bool
	running sync.WaitGroup
}

type client struct {
	id      int
	mix     []kind
	random  *rand.Rand
	history *history
	conn    *nats.Conn
	js      jetstream.JetStream
	kv      jetstream.KeyValue
	written int
	// The last that it saw of each key, which is what its compare-and-set expects.
	seen map[string]entry
}

type entry struct {
	value    string
	revision uint64
}

func (w *workload) start(servers *rig.Cluster, metadata map[string]string) error {
	config := jetstream.KeyValueConfig{Bucket: bucket, Replicas: *replicas, Metadata: metadata}
	for id := range len(servers.Nodes) * len(mixes) {
		c := &client{id: id, mix: mixes[id%len(mixes)], history: w.history, seen: map[string]entry{}}
		c.random = rand.New(rand.NewPCG(*seed, uint64(id)+1))
		w.clients = append(w.clients, c)
		url := "nats://" + servers.Nodes[id/len(mixes)].ClientAddress
		if err := rig.Eventually(rig.StepTime, func() error { return c.open(url, config) }); err != nil {
			return fmt.Errorf("no bucket: %w", err)
		}
	}
	w.resume()
	return nil
}

func (c *client) open(url string, config jetstream.KeyValueConfig) (err error) {
	if c.conn == nil {
		// Without a buffer, a call fails at once while the server is down.
		c.conn, err = nats.Connect(url, nats.MaxReconnects(-1), nats.ReconnectBufSize(-1),
			nats.ReconnectWait(50*time.Millisecond), nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {}))
		if err != nil {
			return err
		}
	}
	if c.js, err = jetstream.New(c.conn, jetstream.WithDefaultTimeout(2*operationTime)); err != nil {
		return err
	}
	c.kv, err = c.js.CreateKeyValue(context.Background(), config)
	return err
}

func (w *workload) resume() {
	w.paused.Store(false)
	for _, c := range w.clients {
		w.running.Go(func() {
			for !w.paused.Load() {
				// The rests leave the processors to the servers, and keep errors from using up keys.
				rest := time.Duration(c.random.IntN(10_000)) * time.Microsecond
				k, key := c.mix[c.random.IntN(len(c.mix))], w.history.key(c.random.IntN(keysInUse))
				if !c.conn.IsConnected() || c.perform(k, key) != nil {
					rest += 50 * time.Millisecond
				}
				time.Sleep(rest)
			}
		})
	}
}

// pause returns when no operation is under way.
func (w *workload) pause() {
	w.paused.Store(true)
	w.running.Wait()
}

func (w *workload) close() {
	w.pause()
	for _, c := range w.clients {
		c.conn.Close()
	}
}

// readAllKeys finds a write that was lost after its key went out of use.
func (w *workload) readAllKeys() error {
	turn := 0
	for key := range w.history.byKey(everything) {
		turn++
		c := w.clients[turn%len(w.clients)]
		if err := rig.Eventually(rig.StepTime, func() error { return c.perform(directGet, key) }); err != nil {
			return fmt.Errorf("key %s cannot be read after the faults: %w", key, err)
		}
	}
	return nil
}

// leader is the name of the server that leads the bucket.
func (w *workload) leader() (string, error) {
	s, err := w.clients[0].js.Stream(context.Background(), stream)
	if err != nil {
		return "", err
	}
	if group := s.CachedInfo().Cluster; group != nil && group.Leader != "" {
		return group.Leader, nil
	}
	return "", errors.New("the bucket has no leader")
}

// perform makes one call and records it. It returns an error if the outcome is unknown.
func (c *client) perform(k kind, key string) error {
	last, hasSeen := c.seen[key]
	if k == compareAndSet && !hasSeen {
		k = create
	}
	o := operation{kind: k, key: key}
	if isWrite(o) {
		c.written++
		o.value = fmt.Sprintf("%d.%d", c.id, c.written)
	}
	ctx, cancel := context.WithTimeout(context.Background(), operationTime)
	defer cancel()
	result, called := entry{value: o.value}, c.history.now()
	var err error
	switch k {
	case directGet:
		result, err = entryOf(c.kv.Get(ctx, key))
	case messageGet:
		result, err = c.getFromLeader(ctx, key)
	case watch:
		result, err = c.firstOfWatcher(ctx, key)
	case put:
		result.revision, err = c.kv.Put(ctx, key, []byte(o.value))
	case create:
		result.revision, err = c.kv.Create(ctx, key, []byte(o.value))
	case compareAndSet:
		o.expected = last.value
		result.revision, err = c.kv.Update(ctx, key, []byte(o.value), last.revision)
	}
	var apiError *jetstream.APIError
	switch {
	case err == nil:
		o.outcome, o.value, c.seen[key] = succeeded, result.value, result
	case !isWrite(o) && errors.Is(err, jetstream.ErrKeyNotFound):
		o.outcome, err = notFound, nil
	// Only 10071 speaks of the key's value. The same words with 10164 mean that another write is under way.
	case errors.As(err, &apiError) && apiError.ErrorCode == jetstream.JSErrCodeStreamWrongLastSequence:
		o.outcome, err = refused, nil
	default:
		o.outcome = unknown
	}
	c.history.record(c.id, called, o)
	return err
}

func entryOf(found jetstream.KeyValueEntry, err error) (entry, error) {
	if err != nil {
		return entry{}, err
	}
	return entry{string(found.Value()), found.Revision()}, nil
}

// getFromLeader calls STREAM.MSG.GET, which the library does not use where direct gets are allowed.
func (c *client) getFromLeader(ctx context.Context, key string) (entry, error) {
	body := fmt.Appendf(nil, `{"last_by_subj":"$KV.%s.%s"}`, bucket, key)
	message, err := c.conn.RequestWithContext(ctx, "$JS.API.STREAM.MSG.GET."+stream, body)
	if err != nil {
		return entry{}, err
	}
	var reply struct {
		Error   *jetstream.APIError
		Message struct {
			Data []byte
			Seq  uint64
		}
	}
	switch err := json.Unmarshal(message.Data, &reply); {
	case err != nil:
		return entry{}, err
	case reply.Error == nil:
		return entry{string(reply.Message.Data), reply.Message.Seq}, nil
	case reply.Error.ErrorCode == jetstream.JSErrCodeMessageNotFound:
		return entry{}, jetstream.ErrKeyNotFound
	default:
		return entry{}, reply.Error
	}
}

// firstOfWatcher starts a watcher, which ends with the context.
func (c *client) firstOfWatcher(ctx context.Context, key string) (entry, error) {
	watcher, err := c.kv.Watch(ctx, key)
	if err != nil {
		return entry{}, err
	}
	select {
	case first, isOpen := <-watcher.Updates():
		if !isOpen {
			return entry{}, errors.New("the watcher has ended")
		}
		// nil marks the end of the initial values.
		if first == nil {
			return entry{}, jetstream.ErrKeyNotFound
		}
		return entryOf(first, nil)
	case <-ctx.Done():
		return entry{}, ctx.Err()
	}
}
