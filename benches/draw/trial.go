package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

const (
	// How long one request, or one condition that must come true, may take.
	patience = 20 * time.Second
	// The CPU time of this period after a run still counts, because followers and background jobs lag behind the clients.
	aftermath = 30 * time.Millisecond
	// The number of subjects to which the writing operations publish.
	keyCount = 2_000
	// The most payload bytes that are stored before a run.
	maxSupplyBytes    = 16 << 20
	standingSize      = 128
	idleConsumerCount = 50
	watcherCount      = 5
	worker            = "worker"
)

var background = context.Background()

// trial is one run of a workload on the servers of one binary.
//
// The operation works on the subjects `STREAM.live.>`, which the consumer `worker` reads. Standing messages come first
// in the stream. Pending and delayed messages belong to the worker, and the other standing messages are on `STREAM.old.>`.
type trial struct {
	workload
	servers *servers
	name    string
	admin   *client
	opened  []*nats.Conn
	// The number of messages that are stored for the operation, after the standing messages.
	supply int
	// The stream's state before the run.
	before jetstream.StreamState
	// How many numbers the clients have claimed. Each operation has a number of its own.
	claimed atomic.Int64
	// The stream sequence that each watcher has reached.
	watched []*atomic.Uint64
}

// client is one connection. Only one goroutine uses a client.
type client struct {
	*trial
	number   int
	conn     *nats.Conn
	js       jetstream.JetStream
	stream   jetstream.Stream
	consumer jetstream.Consumer
	// The sequence of this client's last compare-and-set.
	revision uint64
}

// measurement has the costs of one operation, on average.
type measurement struct {
	operations                           int
	micros, cpuMicros, bytes, writeCalls float64
}

var trialCount int

func runTrial(w workload, s *servers) (measurement, error) {
	trialCount++
	t := &trial{workload: w, servers: s, name: fmt.Sprint("S", trialCount)}
	defer func() {
		for _, conn := range t.opened {
			conn.Close()
		}
	}()
	clients, err := t.prepare()
	if err != nil {
		return measurement{}, fmt.Errorf("preparing: %w", err)
	}
	result, err := t.measure(clients)
	if err != nil {
		return result, err
	}
	if t.standing == mirror {
		err = t.admin.js.DeleteStream(background, t.mirrorName())
	}
	return result, errors.Join(err, t.admin.js.DeleteStream(background, t.name))
}

func (t *trial) measure(clients []*client) (measurement, error) {
	bytesBefore, deviceError := t.servers.deviceBytes()
	before, err := t.servers.usageAtRest()
	if err := errors.Join(err, deviceError); err != nil {
		return measurement{}, err
	}
	began := time.Now()
	var done atomic.Int64
	err = inParallel(len(clients), func(at int) error {
		for {
			count, err := t.operation.step(clients[at])
			done.Add(int64(count))
			if err != nil || count == 0 || time.Since(began) > *duration {
				return err
			}
		}
	})
	if err != nil {
		return measurement{}, err
	}
	count := int(done.Load())
	if err := eventually(func() error { return t.checkOutcome(count) }); err != nil {
		return measurement{}, err
	}
	elapsed := time.Since(began)

	time.Sleep(aftermath)
	after, err := t.servers.usage()
	bytesAfter, deviceError := t.servers.deviceBytes()
	each := func(total int64) float64 { return float64(total) / float64(count) }
	return measurement{
		operations: count,
		micros:     each(elapsed.Microseconds()),
		cpuMicros:  each((after.cpu - before.cpu).Microseconds()),
		bytes:      (bytesAfter - bytesBefore) / float64(count),
		writeCalls: each(after.writeCalls - before.writeCalls),
	}, errors.Join(err, deviceError)
}

// checkOutcome compares the stream and its readers with what `count` operations must have done.
func (t *trial) checkOutcome(count int) error {
	if count == 0 {
		return errors.New("no operation was done")
	}
	info, err := t.admin.stream.Info(background)
	if err != nil {
		return err
	}
	stored, removed := 0, 0
	switch t.operation.kind {
	case writes, passesJobs:
		stored = count
	case removes:
		removed = count
	case consumes:
		if t.retention != jetstream.LimitsPolicy {
			removed = count
		}
	}
	err = expect("the last sequence", info.State.LastSeq, t.before.LastSeq+uint64(stored))
	if stored == 0 {
		err = errors.Join(err, expect("the number of messages", info.State.Msgs, t.before.Msgs-uint64(removed)))
	}
	if t.operation.kind == consumes {
		err = errors.Join(err, t.checkUnfinished(t.supply-count))
	}
	return errors.Join(err, t.checkReaders(info.State.LastSeq))
}

// checkUnfinished succeeds if the worker has so many messages left, pending or undelivered, beside the standing messages.
func (t *trial) checkUnfinished(wanted int) error {
	info, err := t.admin.consumer.Info(background)
	if err != nil {
		return err
	}
	if t.hasPending() {
		wanted += t.scale
	}
	return expect("the number of unfinished messages", info.NumAckPending+int(info.NumPending), wanted)
}

// checkReaders succeeds if the watchers and the mirror have the stream's last message.
func (t *trial) checkReaders(last uint64) error {
	if last == t.before.LastSeq && t.standing == watchers {
		// Watchers get only new messages.
		return nil
	}
	for _, reached := range t.watched {
		if err := expect("a watcher's sequence", reached.Load(), last); err != nil {
			return err
		}
	}
	if t.standing != mirror {
		return nil
	}
	copied, err := t.admin.js.Stream(background, t.mirrorName())
	if err != nil {
		return err
	}
	return expect("the mirror's sequence", copied.CachedInfo().State.LastSeq, last)
}

func (t *trial) prepare() (clients []*client, err error) {
	switch t.operation.kind {
	case writes:
		t.supply = min(keyCount, maxSupplyBytes/t.size)
	case passesJobs:
		t.supply = 0
	default:
		t.supply = min(t.scale, maxSupplyBytes/t.size)
	}
	leader, err := t.createStream()
	if err != nil {
		return nil, err
	}
	if err := t.buildStandingState(); err != nil {
		return nil, err
	}
	if err := t.admin.fill(t.supply, t.size, t.supplySubject); err != nil {
		return nil, err
	}
	info, err := t.admin.stream.Info(background)
	if err != nil {
		return nil, err
	}
	t.before = info.State
	if t.standing == watchers {
		if err := t.startWatchers(); err != nil {
			return nil, err
		}
	}

	// The first client is on the stream's leader, and the others are on each server in turn.
	for number := range t.clients {
		c, err := t.connect(leader + number)
		if err == nil {
			err = c.open()
		}
		if err != nil {
			return nil, err
		}
		c.number = number
		clients = append(clients, c)
	}
	return clients, eventually(func() error { return t.checkReaders(t.before.LastSeq) })
}

func (t *trial) connect(server int) (*client, error) {
	conn, err := nats.Connect(t.servers.Nodes[server%len(t.servers.Nodes)].ClientAddress, nats.NoReconnect(), nats.Timeout(patience))
	if err != nil {
		return nil, err
	}
	t.opened = append(t.opened, conn)
	js, err := jetstream.New(conn, jetstream.WithDefaultTimeout(patience), jetstream.WithPublishAsyncTimeout(patience))
	return &client{trial: t, conn: conn, js: js}, err
}

func (c *client) open() (err error) {
	if c.stream, err = c.js.Stream(background, c.name); err == nil && c.hasWorker() {
		c.consumer, err = c.stream.Consumer(background, worker)
	}
	return err
}

func (t *trial) hasPending() bool {
	return t.standing == pendingMessages || t.standing == delayedMessages
}

// hasWorker is also true if the stream would keep no message without a consumer.
func (t *trial) hasWorker() bool {
	return t.operation.needsWorker || t.hasPending() || t.retention == jetstream.InterestPolicy
}

func (t *trial) standingCount() int {
	if t.hasPending() || t.standing == oldMessages || t.standing == oldSubjects || t.standing == gaps {
		return t.scale
	}
	return 0
}

func (t *trial) mirrorName() string { return t.name + "_MIRROR" }

func (t *trial) streamConfig() jetstream.StreamConfig {
	config := jetstream.StreamConfig{
		Name: t.name, Subjects: []string{t.name + ".>"}, Retention: t.retention, Replicas: 1, AllowDirect: true, AllowRollup: true,
		AllowAtomicPublish: t.operation == atomicBatch, AllowMsgTTL: t.operation == publishWithTTL,
	}
	if t.operation.name != getAtLeader {
		// The Go server ignores this key. Any of its replicas answers a direct get, or starts a consumer.
		config.Metadata = map[string]string{"read_consistency": "eventual"}
	} else {
		config.AllowDirect = false
	}
	if t.placement == threeReplicas {
		config.Replicas = 3
	}
	switch t.storage {
	case compressed:
		config.Compression = jetstream.S2Compression
	case memory:
		config.Storage = jetstream.MemoryStorage
	}

	// The stream is nearly full when the run begins. The reserve keeps the jobs that are under way.
	const reserve, overhead = 100, 64
	switch t.limit {
	case maxMessages:
		config.MaxMsgs = int64(t.standingCount() + t.supply + reserve)
	case maxBytes:
		config.MaxBytes = int64(t.standingCount()*(standingSize+overhead) + (t.supply+reserve)*(t.size+overhead))
	case historyOf1:
		config.MaxMsgsPerSubject = 1
	case historyOf5:
		config.MaxMsgsPerSubject = 5
	case shortMaxAge:
		config.MaxAge = 200 * time.Millisecond
	}
	return config
}

// createStream also creates the worker, and connects `admin` to the stream's leader. It returns the leader's index.
func (t *trial) createStream() (leader int, err error) {
	creator, err := t.connect(0)
	if err != nil {
		return 0, err
	}
	// A new cluster may not know all its servers yet.
	err = eventually(func() (err error) {
		creator.stream, err = creator.js.CreateStream(background, t.streamConfig())
		return err
	})
	if err != nil {
		return 0, err
	}
	if cluster := creator.stream.CachedInfo().Cluster; cluster != nil {
		leader = max(0, slices.IndexFunc(t.servers.Nodes, func(n *rig.Node) bool { return n.Name == cluster.Leader }))
	}
	if t.hasWorker() {
		if err := creator.createDurable(worker, "live.>"); err != nil {
			return 0, err
		}
	}
	if t.admin, err = t.connect(leader); err != nil {
		return 0, err
	}
	return leader, eventually(t.admin.open)
}

func (c *client) createDurable(name, filter string) error {
	config := jetstream.ConsumerConfig{Durable: name, FilterSubject: c.name + "." + filter, AckWait: time.Hour, MaxAckPending: -1}
	return errorOf(c.stream.CreateConsumer(background, config))
}

func (t *trial) buildStandingState() error {
	switch t.standing {
	case oldMessages, oldSubjects, gaps:
		return t.storeOldMessages()
	case pendingMessages, delayedMessages:
		return t.leaveMessagesPending()
	case idleConsumers:
		return inParallel(idleConsumerCount, func(at int) error {
			return t.admin.createDurable(fmt.Sprint("idle", at), fmt.Sprint("idle.", at))
		})
	case mirror:
		origin := t.streamConfig()
		return errorOf(t.admin.js.CreateStream(background, jetstream.StreamConfig{
			Name: t.mirrorName(), Mirror: &jetstream.StreamSource{Name: t.name}, Replicas: origin.Replicas, Storage: origin.Storage,
		}))
	}
	return nil
}

func (t *trial) storeOldMessages() error {
	if t.retention == jetstream.InterestPolicy {
		if err := t.admin.createDurable("keeper", "old.>"); err != nil {
			return err
		}
	}
	gap := t.name + ".old.gap"
	err := t.admin.fill(t.scale, standingSize, func(number int) string {
		if t.standing == gaps && number%3 != 0 {
			return gap
		}
		if t.standing == oldMessages && !t.hasHistory() {
			number %= 10
		}
		return fmt.Sprint(t.name, ".old.", number)
	})
	if err != nil || t.standing != gaps {
		return err
	}
	return t.admin.stream.Purge(background, jetstream.WithPurgeSubject(gap))
}

func (t *trial) leaveMessagesPending() error {
	err := t.admin.fill(t.scale, standingSize, func(number int) string { return fmt.Sprint(t.name, ".live.pending.", number) })
	for left := t.scale; left > 0 && err == nil; left -= 1000 {
		err = t.admin.fetch(min(left, 1000), func(message jetstream.Msg) error {
			if t.standing == delayedMessages {
				return message.NakWithDelay(time.Hour)
			}
			return nil
		})
	}
	if err != nil {
		return err
	}
	return eventually(func() error { return t.checkUnfinished(0) })
}

func (t *trial) startWatchers() error {
	c, err := t.connect(0)
	if err != nil {
		return err
	}
	for range watcherCount {
		reached := new(atomic.Uint64)
		t.watched = append(t.watched, reached)
		_, err := c.subscribeInOrder(t.name+".live.>", nats.DeliverNew(), func(position *nats.MsgMetadata) {
			reached.Store(position.Sequence.Stream)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *trial) hasHistory() bool { return t.limit == historyOf1 || t.limit == historyOf5 }

// keySubject returns one of keyCount subjects, in ten groups.
func (t *trial) keySubject(number int) string { return t.uniqueSubject(number % keyCount) }

func (t *trial) uniqueSubject(number int) string {
	return fmt.Sprint(t.name, ".live.", number%10, ".", number)
}

// supplySubject chooses subjects so that no limit removes a message of the supply.
func (t *trial) supplySubject(number int) string {
	if t.hasHistory() || t.operation.needsUniqueSubjects {
		return t.uniqueSubject(number)
	}
	return t.keySubject(number)
}

// fill stores messages as fast as possible.
func (c *client) fill(count, size int, subject func(number int) string) error {
	const window = 1000
	for first := 0; first < count; first += window {
		err := c.publishAll(first, min(window, count-first), func(number int) *nats.Msg {
			return &nats.Msg{Subject: subject(number), Data: payload(number, size)}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// payloads is text that compresses to about half its size.
var payloads = func() (text []byte) {
	random := rand.New(rand.NewPCG(0, 0))
	for len(text) < 4<<20 {
		text = fmt.Appendf(text, `{"kind":"reading","sensor":"%016x%016x"}`, random.Uint64(), random.Uint64())
	}
	return text
}()

func payload(number, size int) []byte {
	start := number * size % (len(payloads) - size)
	return payloads[start : start+size]
}

// eventually polls more often than rig.Eventually, because the wait is part of a measurement.
func eventually(attempt func() error) error {
	for began := time.Now(); ; time.Sleep(time.Millisecond + time.Since(began)/10) {
		if err := attempt(); err == nil || time.Since(began) > patience {
			return err
		}
	}
}

func inParallel(count int, step func(at int) error) (err error) {
	results := make(chan error)
	for at := range count {
		go func() { results <- step(at) }()
	}
	for range count {
		err = cmp.Or(err, <-results)
	}
	return err
}

func expect[T comparable](what string, actual, wanted T) error {
	if actual != wanted {
		return fmt.Errorf("%s is %v, not %v", what, actual, wanted)
	}
	return nil
}

func errorOf[T any](_ T, err error) error { return err }
