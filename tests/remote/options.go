package main

import (
	"errors"
	"flag"
	"fmt"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// size is a number of bytes. Its units are powers of 1024, as in the server's configuration.
type size int64

const (
	kilobyte size = 1 << 10
	megabyte size = 1 << 20
	gigabyte size = 1 << 30

	blockSize = 8 * megabyte
)

func (s size) String() string {
	return fmt.Sprintf("%.1f MB", float64(s)/float64(megabyte))
}

func (s *size) Set(text string) error {
	for suffix, unit := range map[string]size{"KB": kilobyte, "MB": megabyte, "GB": gigabyte} {
		digits, hasSuffix := strings.CutSuffix(text, suffix)
		if count, err := strconv.ParseUint(digits, 10, 32); hasSuffix && err == nil && count > 0 {
			*s = size(count) * unit
			return nil
		}
	}
	return errors.New("a size is a whole number with KB, MB or GB")
}

// options are described in the head of `run`.
type options struct {
	server, goServer, services, s3, directory, steps string
	bytes, cache, disk                               size
	delay, outage, sample, patience                  time.Duration
	kills, blocks, readers                           int
	mount                                            bool
}

func parseOptions(command string, arguments []string) (*options, error) {
	o := &options{bytes: 5 * gigabyte, cache: 128 * megabyte, disk: gigabyte}
	quickDefaults := map[string]string{
		"bytes": "200MB", "cache": "16MB", "disk": "150MB", "mount": "false", "outage": "10s", "kills": "1",
		"blocks": "4", "sample": "2s", "patience": "1m",
	}
	if command == "measure" {
		o.bytes = 512 * megabyte
		quickDefaults["bytes"] = "64MB"
	} else {
		quickDefaults["steps"] = "outage,bodies,kill,refill,damage,recall"
	}

	flags := flag.NewFlagSet(command, flag.ExitOnError)
	isQuick := flags.Bool("quick", false, "use sizes for a debug build")
	flags.StringVar(&o.server, "server", "", "the server to test")
	flags.StringVar(&o.goServer, "go-server", "", "the Go server that opens the stores after the recall")
	flags.StringVar(&o.services, "services", "", "the path of tests/s3/services.py")
	flags.StringVar(&o.s3, "s3", "minio", "minio or seaweedfs")
	flags.StringVar(&o.directory, "directory", ".", "where the run makes its directory")
	flags.StringVar(&o.steps, "steps", "", "the steps to run, with commas")
	flags.Var(&o.bytes, "bytes", "the size of a stream")
	flags.Var(&o.cache, "cache", "each server's cache of remote blocks")
	flags.Var(&o.disk, "disk", "each server's disk")
	flags.BoolVar(&o.mount, "mount", true, "give each server a file system of its own")
	flags.DurationVar(&o.delay, "delay", 30*time.Millisecond, "added to each request to the bucket")
	flags.DurationVar(&o.outage, "outage", 10*time.Minute, "the least duration of the outage")
	flags.DurationVar(&o.sample, "sample", 10*time.Second, "the duration of each measurement of latency")
	flags.DurationVar(&o.patience, "patience", 2*time.Minute, "how long a step may make no progress")
	flags.IntVar(&o.kills, "kills", 3, "how often each server is killed")
	flags.IntVar(&o.blocks, "blocks", 64, "the blocks of the smaller stream in `growth`")
	flags.IntVar(&o.readers, "readers", 200, "the number of cold readers")
	if err := flags.Parse(arguments); err != nil {
		return nil, err
	}
	if flags.NArg() > 0 {
		return nil, fmt.Errorf("unexpected argument %q", flags.Arg(0))
	}

	if *isQuick {
		flags.Visit(func(given *flag.Flag) { delete(quickDefaults, given.Name) })
		for name, value := range quickDefaults {
			if err := flags.Set(name, value); err != nil {
				return nil, err
			}
		}
	}

	if o.bytes < 4*o.cache || o.bytes < 8*blockSize {
		return nil, errors.New("--bytes must be at least 64MB and four times --cache, or reads would not be cold")
	}
	if _, err := exec.LookPath(o.server); err != nil {
		return nil, fmt.Errorf("no server to test: build it with 'cargo build --release', or set NATS_SERVER_BIN: %w", err)
	}
	if _, err := exec.LookPath(o.goServer); o.goServer != "" && err != nil {
		return nil, err
	}
	var err error
	o.directory, err = filepath.Abs(o.directory)
	return o, err
}
