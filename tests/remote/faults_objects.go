package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
)

// damageBodies cuts or garbles the first uploads and downloads of each server. Later attempts succeed.
func (f *faults) damageBodies() error {
	host := f.servers[0]
	first := f.stream.last() + 1
	if err := f.each(func(s *server) error { return s.proxy.set(damageFirstBodies()) }); err != nil {
		return err
	}
	if _, err := f.stream.fill(blockSize + megabyte); err != nil {
		return err
	}
	if err := f.stream.waitForReplicas(isOffloaded); err != nil {
		return err
	}

	// The read-backs have used up the faults. The oldest blocks are the least likely to be in the cache.
	if err := host.proxy.set(damageFirstBodies()); err != nil {
		return err
	}
	if _, err := f.stream.read(context.Background(), host, 1, uint64(3*blockSize/f.stream.messageSize)); err != nil {
		return err
	}
	if _, err := f.stream.read(context.Background(), host, first, f.stream.last()); err != nil {
		return err
	}
	return f.setRule(always(forward))
}

func damageFirstBodies() rule {
	remaining := map[string][]fault{http.MethodPut: {cut, garble}, http.MethodGet: {cut, garble}}
	return func(request *http.Request) fault {
		queue := remaining[request.Method]
		if len(queue) == 0 || !isStreamObject(request) {
			return forward
		}
		remaining[request.Method] = queue[1:]
		return queue[0]
	}
}

// damageObjects chooses objects from the first fill, which no fault has orphaned. They hold different blocks.
func (f *faults) damageObjects() error {
	return errors.Join(
		f.damageObject(f.servers[0], 4, "deleted", f.bucket.remove),
		f.damageObject(f.servers[1], 5, "altered", f.bucket.alter))
}

func (f *faults) damageObject(host *server, index int, verb string, damage func(path string) error) error {
	blocks := host.proxy.storedBlocks()
	if len(blocks) <= index {
		return fmt.Errorf("%s has uploaded only %d blocks", host.Name, len(blocks))
	}
	// A start empties the cache, which may have the block from a read-ahead.
	if err := errors.Join(host.Kill(), host.Start()); err != nil {
		return err
	}
	if err := f.stream.waitForReplicas(isOffloaded); err != nil {
		return err
	}
	path := blocks[index]
	requests := host.proxy.requestsFor(path)
	if err := damage(path); err != nil {
		return err
	}
	note("%s of %s is %s", path, host.Name, verb)

	if err := f.stream.replay(host); err != nil {
		return err
	}
	if host.proxy.requestsFor(path) == requests {
		return fmt.Errorf("%s did not ask for the %s object, so the replay has tested nothing", host.Name, verb)
	}
	return f.stream.waitForReplicas(isOffloaded)
}
