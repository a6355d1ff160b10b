package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

const (
	eventStream  = "SOAK_EVENTS"
	jobStream    = "SOAK_JOBS"
	mirrorStream = "SOAK_MIRROR"
	bucket       = "SOAK"
	// What the streams hold is constant from this age on, so whatever still grows then is a leak.
	maxAge = 10 * time.Minute
)

var (
	streams       = []string{eventStream, jobStream, "KV_" + bucket, "OBJ_" + bucket}
	objectContent = bytes.Repeat([]byte("0123456789"), 1000)
)

// assets is the operator's view of the streams and consumers that the workloads use.
type assets struct{ js jetstream.JetStream }

// retry repeats a step of the operator. A request to the API may get no reply during an election.
func retry(what string, attempt func(context.Context) error) error {
	err := rig.Eventually(*patience, func() error {
		ctx, cancel := context.WithTimeout(background, 3*time.Second)
		defer cancel()
		return attempt(ctx)
	})
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// inParallel runs the step for all items at once.
func inParallel[T any](items []T, step func(T) error) (err error) {
	results := make(chan error)
	for _, item := range items {
		go func() { results <- step(item) }()
	}
	for range items {
		err = errors.Join(err, <-results)
	}
	return err
}

func errorOf[T any](_ T, err error) error { return err }

func (a assets) create(placement *jetstream.Placement) error {
	withWorkers := func(prefix string, config jetstream.StreamConfig) func(context.Context) error {
		config.Subjects, config.Replicas, config.Placement = []string{prefix + "*"}, 3, placement
		return func(ctx context.Context) error {
			stream, err := a.js.CreateStream(ctx, config)
			if err != nil {
				return err
			}
			return inParallel(languages, func(name string) error {
				return errorOf(stream.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: name, FilterSubject: prefix + name}))
			})
		}
	}
	eventConfig := jetstream.StreamConfig{Name: eventStream, MaxAge: maxAge}
	if *extended {
		eventConfig.Metadata = map[string]string{"remote_after": "1s"}
	}
	steps := []func(context.Context) error{
		withWorkers("soak.events.", eventConfig),
		withWorkers("soak.jobs.", jetstream.StreamConfig{Name: jobStream, Retention: jetstream.WorkQueuePolicy}),
		func(ctx context.Context) error {
			return errorOf(a.js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: bucket, Replicas: 3, Placement: placement}))
		},
		func(ctx context.Context) error {
			objects, err := a.js.CreateObjectStore(ctx, jetstream.ObjectStoreConfig{Bucket: bucket, Replicas: 3, Placement: placement})
			if err != nil {
				return err
			}
			return errorOf(objects.PutBytes(ctx, "constant", objectContent))
		},
	}
	return inParallel(steps, func(step func(context.Context) error) error { return retry("creating the streams", step) })
}

// fillBlocks publishes events that no worker reads, so that blocks fill and leave the disk before their messages expire.
func (a assets) fillBlocks() {
	for range time.Tick(time.Second) {
		// A publish that fails during an event need not be repeated.
		_ = a.js.Conn().Publish("soak.events.filler", make([]byte, 50_000))
	}
}

func createMirror(leaf *nats.Conn) error {
	defer leaf.Close()
	js := must(jetstream.New(leaf))
	origin := &jetstream.StreamSource{Name: eventStream, External: &jetstream.ExternalStream{APIPrefix: "$JS.hub.API"}}
	return retry("creating the mirror", func(ctx context.Context) error {
		// The Go server waits long before it tries again to reach an origin.
		if _, err := leaf.RequestWithContext(ctx, "$JS.hub.API.INFO", nil); err != nil {
			return err
		}
		return errorOf(js.CreateStream(ctx, jetstream.StreamConfig{Name: mirrorStream, Mirror: origin, MaxAge: maxAge}))
	})
}

// group is a stream or a consumer, as the subjects of the API name it.
type group struct{ kind, name string }

func workerGroups() (groups []group) {
	for _, name := range languages {
		groups = append(groups, group{"CONSUMER", eventStream + "." + name}, group{"CONSUMER", jobStream + "." + name})
	}
	return groups
}

func allGroups() []group {
	groups := workerGroups()
	for _, name := range streams {
		groups = append(groups, group{"STREAM", name})
	}
	return groups
}

// reply has what the soak needs of any reply of the API.
type reply struct {
	Error   *jetstream.APIError
	Cluster struct {
		Leader   string
		Replicas []jetstream.PeerInfo
		Desired  any
	}
	Delivered jetstream.SequenceInfo
	AckFloor  jetstream.SequenceInfo `json:"ack_floor"`
	Unacked   int                    `json:"num_ack_pending"`
	Waiting   int                    `json:"num_waiting"`
	Consumers []jetstream.ConsumerInfo
}

func call(ctx context.Context, conn *nats.Conn, subject, body string) (r reply, err error) {
	message, err := conn.RequestWithContext(ctx, "$JS.API."+subject, []byte(body))
	if err == nil {
		err = json.Unmarshal(message.Data, &r)
	}
	if r.Error != nil {
		err = r.Error
	}
	return r, err
}

func (a assets) info(ctx context.Context, g group) (reply, error) {
	return call(ctx, a.js.Conn(), g.kind+".INFO."+g.name, "")
}

// leaderOf waits until a stream has a leader, and returns its name.
func (a assets) leaderOf(stream string) (leader string, err error) {
	err = retry("the leader of "+stream, func(ctx context.Context) error {
		info, err := a.info(ctx, group{"STREAM", stream})
		if leader = info.Cluster.Leader; err == nil && leader == "" {
			return errors.New("there is none")
		}
		return err
	})
	return leader, err
}

func preferring(server string) string { return fmt.Sprintf(`{"placement":{"preferred":%q}}`, server) }

// lead makes the server the leader of each of the groups in which it has a replica.
func (a assets) lead(server string, groups []group) error {
	return inParallel(groups, func(g group) error {
		var asked time.Time
		return retry("the leader of "+g.name, func(ctx context.Context) error {
			info, err := a.info(ctx, g)
			if err != nil {
				return err
			}
			if info.Cluster.Leader == "" {
				return errors.New("there is none")
			}
			if !slices.ContainsFunc(info.Cluster.Replicas, func(peer jetstream.PeerInfo) bool { return peer.Name == server }) {
				return nil
			}
			if time.Since(asked) > 2*time.Second {
				asked = time.Now()
				_, err = call(ctx, a.js.Conn(), g.kind+".LEADER.STEPDOWN."+g.name, preferring(server))
			}
			return errors.Join(err, fmt.Errorf("it is still %s", info.Cluster.Leader))
		})
	})
}

// place updates all streams, and returns when they and their workers have so many current replicas, none on `without`.
func (a assets) place(replicas int, tag, without string) error {
	err := inParallel(streams, func(name string) error {
		return retry("updating "+name, func(ctx context.Context) error {
			stream, err := a.js.Stream(ctx, name)
			if err != nil {
				return err
			}
			config := stream.CachedInfo().Config
			if config.Replicas == replicas && config.Placement != nil && slices.Contains(config.Placement.Tags, tag) {
				return nil
			}
			config.Replicas, config.Placement = replicas, &jetstream.Placement{Tags: []string{tag}}
			return errorOf(a.js.UpdateStream(ctx, config))
		})
	})
	if err != nil {
		return err
	}

	isWrong := func(peer jetstream.PeerInfo) bool { return peer.Name == "" || peer.Name == without || !peer.Current }
	for _, g := range allGroups() {
		err := retry("the replicas of "+g.name, func(ctx context.Context) error {
			info, err := a.info(ctx, g)
			peers := append(info.Cluster.Replicas, jetstream.PeerInfo{Name: info.Cluster.Leader, Current: true})
			if err == nil && (len(peers) != replicas || info.Cluster.Desired != nil || slices.ContainsFunc(peers, isWrong)) {
				return fmt.Errorf("%+v", info.Cluster)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// waitForAcks returns when all that the workers were sent so far is acknowledged. So the redelivery after a lost
// acknowledgement counts for the event that lost it.
func (a assets) waitForAcks() error {
	return inParallel(workerGroups(), func(g group) error {
		var wanted uint64
		return retry("the acknowledgements of "+g.name, func(ctx context.Context) error {
			info, err := a.info(ctx, g)
			if wanted == 0 {
				wanted = info.Delivered.Stream
			}
			if info.Unacked > 0 && info.AckFloor.Stream < wanted {
				return fmt.Errorf("the floor is %d, not %d", info.AckFloor.Stream, wanted)
			}
			return err
		})
	})
}

// openPulls is the most pull requests that each library keeps open. A library asks for more when a part of its batch
// has arrived: half with nats.go, and a quarter with nats.js and jnats. An idle worker never gets that far.
var openPulls = map[string]int{
	"go worker": 2, "js worker": 5, "py worker": 1, "java worker": 5,
	"go idle-worker": 1, "js idle-worker": 1, "py idle-worker": 1, "java idle-worker": 1,
}

// openPullsWhenFast replaces openPulls if the workloads rest for less than defaultInterval. A consumer serves its
// requests in turn, so more of them are partly served at once if none expires.
var openPullsWhenFast = map[string]int{"go worker": 4, "js worker": 8, "java worker": 8}

func mostOpenPulls(worker string) int {
	if *interval < defaultInterval {
		return max(openPulls[worker], openPullsWhenFast[worker])
	}
	return openPulls[worker]
}

// countWaitingPulls returns num_waiting of each worker's consumer, and an error for each surplus. A surplus must last
// for a second, because a library's next pull request can arrive just before the previous one expires.
func (a assets) countWaitingPulls() (map[string]int, error) {
	var lock sync.Mutex
	counts := map[string]int{}
	err := inParallel(slices.Collect(maps.Keys(openPulls)), func(worker string) error {
		language, workload, _ := strings.Cut(worker, " ")
		g := group{"CONSUMER", eventStream + "." + language}
		if workload == "idle-worker" {
			g.name = jobStream + "." + language
		}

		var info reply
		for range 5 {
			err := retry("the pull requests of "+worker, func(ctx context.Context) (err error) {
				info, err = a.info(ctx, g)
				return err
			})
			if err != nil {
				return err
			}
			lock.Lock()
			counts[worker] = info.Waiting
			lock.Unlock()
			if info.Waiting <= mostOpenPulls(worker) {
				return nil
			}
			time.Sleep(250 * time.Millisecond)
		}
		return fmt.Errorf("%s: %d pull requests wait, but its library keeps at most %d open", worker, info.Waiting, mostOpenPulls(worker))
	})
	return counts, err
}

// waitForGets returns when many direct gets in a row are answered. A workload that tries again would hide a replica that
// takes its share of them and never replies.
func (a assets) waitForGets() error {
	return inParallel([]string{"KV_" + bucket, "OBJ_" + bucket}, func(stream string) error {
		return rig.Eventually(*patience, func() error {
			for range 20 {
				if _, err := a.js.Conn().Request("$JS.API.DIRECT.GET."+stream, []byte(`{"seq":1}`), 3*time.Second); err != nil {
					return fmt.Errorf("a direct get of %s: %w", stream, err)
				}
			}
			return nil
		})
	})
}

// The workloads whose library creates a consumer for them.
var ephemeralReaders = []string{"ordered", "watcher"}

// readerOf returns the language and the workload to which a consumer belongs, if that is one of ephemeralReaders.
func readerOf(config jetstream.ConsumerConfig) (language, workload string) {
	if config.Durable != "" {
		return "", ""
	}
	for _, filter := range append(config.FilterSubjects, config.FilterSubject) {
		if language, found := strings.CutPrefix(filter, "soak.events."); found {
			return language, "ordered"
		}
		if language, found := strings.CutPrefix(filter, "$KV."+bucket+"."); found {
			return language, "watcher"
		}
	}
	return "", ""
}

// findReader returns the server of the newest ordered consumer or watcher of a language.
func (a assets) findReader(language, workload string) (host string, err error) {
	stream := eventStream
	if workload == "watcher" {
		stream = "KV_" + bucket
	}
	ctx, cancel := context.WithTimeout(background, 10*time.Second)
	defer cancel()
	list, err := call(ctx, a.js.Conn(), "CONSUMER.LIST."+stream, "")
	var latest time.Time
	for _, c := range list.Consumers {
		if owner, _ := readerOf(c.Config); owner == language && c.Cluster != nil && c.Created.After(latest) {
			host, latest = c.Cluster.Leader, c.Created
		}
	}
	return host, err
}

// overhearCreations shows the ledger each request to create a consumer.
func (a assets) overhearCreations(book *ledger) error {
	_, err := a.js.Conn().Subscribe("$JS.API.CONSUMER.CREATE.>", func(m *nats.Msg) { book.recordCreation(m.Data, time.Now()) })
	return errors.Join(err, a.js.Conn().FlushTimeout(*patience))
}
