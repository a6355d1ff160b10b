package main

import (
	"errors"
	"fmt"
	"path/filepath"
	"time"
)

// faults is the acceptance test: three servers hold a stream that is larger than their disks.
type faults struct {
	cluster
	bucket *bucket
	stream *stream
	disks  map[*server]*disk
}

func runFaults(o *options, b *bucket) (err error) {
	f := &faults{cluster: cluster{options: o}, bucket: b, disks: map[*server]*disk{}}
	steps, err := selectSteps([]step{
		{"replay", func() error { return f.stream.replay(f.servers[0]) }},
		{"outage", f.surviveOutage},
		{"bodies", f.damageBodies},
		{"kill", f.killEachServer},
		{"refill", f.refill},
		{"damage", f.damageObjects},
		{"replicas", func() error { return f.each(f.stream.replay) }},
		{"recall", f.recall},
	}, o.steps)
	if err != nil {
		return err
	}

	defer func() {
		err = errors.Join(err, f.close())
		for _, d := range f.disks {
			err = errors.Join(err, d.unmount())
		}
	}()
	for _, name := range []string{"n0", "n1", "n2"} {
		d, err := newDisk(filepath.Join(o.directory, name), o.disk, o.mount)
		if err != nil {
			return err
		}
		s, err := f.add(name, b, d.maxFileStore())
		if err != nil {
			return errors.Join(err, d.unmount())
		}
		f.disks[s] = d
		note("%s has %v", name, d)

		usage := followDisk(d.path)
		defer func() {
			usage.stop()
			note("%s: the directory's peak was %v; requests: %v", name, usage, s.proxy.requests())
		}()
	}
	return runSteps(append([]step{{"fill", f.fill}}, steps...))
}

func (f *faults) fill() (err error) {
	if err := f.rig.Mesh(); err != nil {
		return err
	}
	if err := f.start(); err != nil {
		return err
	}
	if f.stream, err = f.createStream("HISTORY", 64*kilobyte, remoteSoon); err != nil {
		return err
	}
	// An application that declares its stream without the key must not stop the uploads.
	if err := f.stream.update(""); err != nil {
		return err
	}

	began := time.Now()
	retries, err := f.stream.fill(f.bytes)
	if err != nil {
		return err
	}
	note("published %v in %.1f s, with %d retries", f.bytes, time.Since(began).Seconds(), retries)
	if err := f.stream.waitForReplicas(isOffloaded); err != nil {
		return err
	}

	info, err := f.stream.info()
	if err != nil {
		return err
	}
	if err := isOffloaded(info); err != nil {
		return fmt.Errorf("the stream's info: %w", err)
	}
	note("%d blocks with %v are remote, up to sequence %d", info.Remote.Blocks, info.Remote.Bytes, info.Remote.LastSeq)
	return nil
}
