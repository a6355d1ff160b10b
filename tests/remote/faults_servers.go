package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"golang.org/x/sync/errgroup"

	"rig"
)

// killPoint is a moment of an upload at which a server is killed.
type killPoint struct {
	name string
	// The method of the request that hangs until the kill.
	method string
	fault  fault
}

var killPoints = []killPoint{
	{"before its object was stored", http.MethodPut, hang},
	{"before it heard that its object was stored", http.MethodPut, hangAfter},
	{"while it read its object back", http.MethodGet, hang},
}

// rule holds the next upload of a block at this point, and sends the object's path to a channel with room for it.
func (k killPoint) rule(reached chan<- string) rule {
	var path string
	return func(request *http.Request) fault {
		if path == "" && isBlockUpload(request) {
			path = request.URL.EscapedPath()
		}
		if request.URL.EscapedPath() != path || request.Method != k.method {
			return forward
		}
		select {
		case reached <- path:
		default:
		}
		return k.fault
	}
}

func (f *faults) killEachServer() error {
	for round := range f.kills {
		for at, victim := range f.servers {
			if err := f.killDuringUpload(victim, killPoints[(round+at)%len(killPoints)]); err != nil {
				return fmt.Errorf("%s: %w", victim.Name, err)
			}
		}
	}
	return nil
}

// killDuringUpload kills the stream's leader under a publisher, restarts it, and checks the blocks that were moving.
func (f *faults) killDuringUpload(victim *server, point killPoint) error {
	before, err := f.stream.replicaOn(victim)
	reached := make(chan string, 1)
	if err := errors.Join(err, f.stream.lead(victim), victim.proxy.set(point.rule(reached))); err != nil {
		return err
	}

	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	var publisher errgroup.Group
	publisher.Go(func() error {
		if _, err := f.stream.fill(blockSize + megabyte); err != nil {
			return err
		}
		_, err := f.stream.trickle(ctx, 50*time.Millisecond)
		return err
	})

	select {
	case path := <-reached:
		if point.fault == hangAfter {
			err = rig.Eventually(f.patience, func() error {
				_, err := f.bucket.send(http.MethodHead, path, nil)
				return err
			})
		}
	case <-time.After(f.patience):
		err = errors.New("no upload has reached the point of the kill")
	}
	if err == nil {
		err = errors.Join(victim.Kill(), victim.proxy.set(always(forward)), victim.Start())
	}
	stop()
	if err := errors.Join(err, publisher.Wait()); err != nil {
		return err
	}
	note("%s was killed %s", victim.Name, point.name)

	if err := f.stream.waitForReplicas(isOffloaded); err != nil {
		return err
	}
	_, err = f.stream.read(context.Background(), victim, before.Remote.LastSeq+1, f.stream.last())
	return err
}

// refill empties a server's disk. The stream does not fit on the disk, so the server must upload while it catches up.
func (f *faults) refill() error {
	victim := f.servers[2]
	if err := victim.Kill(); err != nil {
		return err
	}
	if err := f.disks[victim].empty(); err != nil {
		return err
	}
	before := victim.proxy.requests()
	if err := victim.Start(); err != nil {
		return err
	}
	if err := f.stream.waitForReplicas(isOffloaded); err != nil {
		return err
	}
	note("%s is refilled; requests: %v", victim.Name, victim.proxy.requests().since(before))
	return f.stream.replay(victim)
}
