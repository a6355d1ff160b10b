package main

import (
	"errors"
	"fmt"

	"github.com/nats-io/nats.go/jetstream"

	"rig"
)

// recall follows the way back to Go: larger disks, `remote_after=never`, a clean stop, and no extension in the configuration.
func (f *faults) recall() error {
	stored := f.stream.bytesOf(f.stream.last())
	if stored > f.disk {
		err := f.stream.update("never")
		if _, isRefusal := errors.AsType[*jetstream.APIError](err); !isRefusal {
			return errors.Join(fmt.Errorf("the recall of %v to disks of %v is not refused", stored, f.disk), err)
		}
		note("on the small disks, the recall is refused: %v", err)
	}

	largerDisk := 2*stored + f.disk
	if err := f.stop(); err != nil {
		return err
	}
	err := f.each(func(s *server) error {
		original := s.Store
		s.Store += "-larger"
		s.JetStream = remoteSettings(largerDisk, f.cache)
		return execute("cp", "-a", original, s.Store)
	})
	if err != nil {
		return err
	}
	if err := f.start(); err != nil {
		return err
	}

	if err := rig.Eventually(f.patience, func() error { return f.stream.update("never") }); err != nil {
		return err
	}
	if err := f.stream.waitForReplicas(isRecalled); err != nil {
		return err
	}
	note("all replicas have recalled their blocks")

	// From here on, the directories must be enough.
	if err := f.each(func(s *server) error { return s.proxy.refuse() }); err != nil {
		return err
	}
	if f.goServer == "" {
		note("without --go-server, no Go server opens the stores")
		return errors.Join(f.stream.replay(f.servers[0]), f.stop())
	}
	return f.returnToGo(largerDisk)
}

func (f *faults) returnToGo(maxFileStore size) error {
	if err := f.stop(); err != nil {
		return err
	}
	for _, s := range f.servers {
		s.Binary = f.goServer
		s.JetStream = localSettings(maxFileStore)
	}
	if err := f.start(); err != nil {
		return err
	}
	if err := f.stream.waitForReplicas(isRecalled); err != nil {
		return err
	}
	note("Go servers have opened the stores")
	return f.each(f.stream.replay)
}
