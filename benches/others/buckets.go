package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/nats-io/nats.go/jetstream"
	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"rig"
)

const (
	putValues action = iota
	getValues
	compareAndSetValues
)

const (
	replicaCount  = 3
	keysPerClient = 10
)

// Every server has the same number of clients, so the results do not depend on which server is the leader.
var bucketComparison = comparison{
	section: "Buckets",
	version: []string{"etcd", "--version"},
	ours:    startOurBucket,
	other:   startEtcd,
	workloads: []workload{
		{"Put, 3 clients", putValues, 3, 1},
		{"Put, 30 clients", putValues, 30, 1},
		{"Strong get, 3 clients", getValues, 3, 1},
		{"Strong get, 30 clients", getValues, 30, 1},
		{"Compare-and-set, 30 clients", compareAndSetValues, 30, 1},
	},
}

// bucketClient is one connection to either system. Each method returns the key's revision.
type bucketClient interface {
	put(key string) (uint64, error)
	get(key string) (uint64, error)
	compareAndSet(key string, revision uint64) (uint64, error)
}

func bucketOperations(w workload, connect func(number int) (bucketClient, error)) (o operations, err error) {
	for number := range w.clients {
		client, err := connect(number)
		if err != nil {
			return o, err
		}
		var keys [keysPerClient]string
		var revisions [keysPerClient]uint64
		for at := range keys {
			keys[at] = fmt.Sprintf("client%d.key%d", number, at)
			if revisions[at], err = client.put(keys[at]); err != nil {
				return o, err
			}
		}

		at := 0
		o.clients = append(o.clients, func() (err error) {
			at = (at + 1) % keysPerClient
			switch w.action {
			case putValues:
				revisions[at], err = client.put(keys[at])
			case compareAndSetValues:
				revisions[at], err = client.compareAndSet(keys[at], revisions[at])
			case getValues:
				revision, err := client.get(keys[at])
				return errors.Join(err, expect("the revision", revision, revisions[at]))
			}
			return err
		})
	}
	return o, nil
}

type ourBucket struct{ jetstream.KeyValue }

func startOurBucket(w workload, d *deployment) (operations, error) {
	if err := d.startOurs(replicaCount, "", "sync_interval: always\nread_consistency: strong"); err != nil {
		return operations{}, err
	}
	return bucketOperations(w, func(number int) (bucketClient, error) {
		js, err := d.connectToOurs(number)
		if err != nil {
			return nil, err
		}
		bucket, err := js.CreateKeyValue(background, jetstream.KeyValueConfig{Bucket: "VALUES", Replicas: replicaCount})
		if err != nil {
			return nil, err
		}
		// A cluster that has just formed can be healthy before all its routes are connected (docs/limitations.md).
		c := ourBucket{bucket}
		return c, rig.Eventually(patience, func() error {
			_, err := c.put("ready")
			return err
		})
	})
}

func (c ourBucket) put(key string) (uint64, error) { return c.Put(background, key, payload) }

func (c ourBucket) get(key string) (uint64, error) {
	entry, err := c.Get(background, key)
	if err != nil {
		return 0, err
	}
	return entry.Revision(), nil
}

func (c ourBucket) compareAndSet(key string, revision uint64) (uint64, error) {
	return c.Update(background, key, payload, revision)
}

type etcdBucket struct{ *etcd.Client }

func startEtcd(w workload, d *deployment) (operations, error) {
	addresses, err := d.addresses(2 * replicaCount)
	if err != nil {
		return operations{}, err
	}
	peers, listeners := addresses[:replicaCount], addresses[replicaCount:]
	var members []string
	for number, peer := range peers {
		members = append(members, fmt.Sprintf("n%d=http://%s", number, peer))
	}
	for number := range replicaCount {
		peer, listener := "http://"+peers[number], "http://"+listeners[number]
		if err := d.startOther("etcd", "--name", fmt.Sprint("n", number), "--initial-cluster", strings.Join(members, ","),
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--listen-client-urls", listener, "--advertise-client-urls", listener); err != nil {
			return operations{}, err
		}
	}
	return bucketOperations(w, func(number int) (bucketClient, error) {
		client, err := etcd.New(etcd.Config{Endpoints: []string{listeners[number%replicaCount]}, Logger: zap.NewNop()})
		if err != nil {
			return nil, err
		}
		d.disconnects = append(d.disconnects, func() { client.Close() })
		return etcdBucket{client}, rig.Eventually(patience, func() error {
			attempt, cancel := context.WithTimeout(background, time.Second)
			defer cancel()
			_, err := client.Get(attempt, "ready")
			return err
		})
	})
}

func (c etcdBucket) put(key string) (uint64, error) {
	request, cancel := context.WithTimeout(background, patience)
	defer cancel()
	reply, err := c.Put(request, key, string(payload))
	if err != nil {
		return 0, err
	}
	return uint64(reply.Header.Revision), nil
}

func (c etcdBucket) get(key string) (uint64, error) {
	request, cancel := context.WithTimeout(background, patience)
	defer cancel()
	reply, err := c.Get(request, key)
	if err != nil {
		return 0, err
	}
	if len(reply.Kvs) != 1 {
		return 0, fmt.Errorf("%s has %d values", key, len(reply.Kvs))
	}
	return uint64(reply.Kvs[0].ModRevision), nil
}

func (c etcdBucket) compareAndSet(key string, revision uint64) (uint64, error) {
	request, cancel := context.WithTimeout(background, patience)
	defer cancel()
	isUnchanged := etcd.Compare(etcd.ModRevision(key), "=", int64(revision))
	reply, err := c.Txn(request).If(isUnchanged).Then(etcd.OpPut(key, string(payload))).Commit()
	if err != nil {
		return 0, err
	}
	return uint64(reply.Header.Revision), expect("the comparison", reply.Succeeded, true)
}
