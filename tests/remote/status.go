package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"rig"
)

const (
	// remoteSoon is the `remote_after` of the streams whose blocks leave the disk.
	remoteSoon = "1s"
	// A stream whose required API level is above this one stays offline on a Go server.
	remoteLevel = 1000
	// Waits for a whole stream to move allow for this many bytes per second.
	slowestTransfer = 4 * megabyte
)

var failingMetric = regexp.MustCompile(`(?m)^jetstream_remote_failing(?:\{.*\})? (\S+)$`)

func localSettings(maxFileStore size) string {
	return fmt.Sprintf("max_file_store: %d", maxFileStore)
}

func remoteSettings(maxFileStore, cache size) string {
	return fmt.Sprintf("%s, remote_storage { url: %q, cache: %d }", localSettings(maxFileStore), bucketURL, cache)
}

// replica is what a server says about its copy of a stream, in /jsz and in the stream's info.
type replica struct {
	Name   string
	Config struct{ Metadata map[string]string }
	State  jetstream.StreamState
	Remote struct {
		Blocks  int
		Bytes   size
		LastSeq uint64 `json:"last_seq"`
		Error   string
	}
}

func (r replica) requiredLevel() int {
	level, _ := strconv.Atoi(r.Config.Metadata["_nats.req.level"])
	return level
}

func (s *stream) info() (info replica, err error) {
	err = s.call("STREAM.INFO."+s.name, nil, &info)
	return info, err
}

func (s *stream) replicaOn(host *server) (replica, error) {
	page, err := host.Monitor("/jsz?streams=true&config=true")
	if err != nil {
		return replica{}, err
	}
	var jsz struct {
		Accounts []struct {
			Streams []replica `json:"stream_detail"`
		} `json:"account_details"`
	}
	if err := json.Unmarshal(page, &jsz); err != nil {
		return replica{}, err
	}
	for _, account := range jsz.Accounts {
		for _, r := range account.Streams {
			if r.Name == s.name {
				return r, nil
			}
		}
	}
	return replica{}, fmt.Errorf("/jsz does not list %s", s.name)
}

// waitForReplicas returns when each server is healthy, has all messages, and meets a condition.
func (s *stream) waitForReplicas(condition func(replica) error) error {
	limit := s.cluster.patience + time.Duration(s.bytesOf(s.last())/slowestTransfer)*time.Second
	check := func(host *server) error {
		r, err := s.replicaOn(host)
		if err != nil {
			return err
		}
		if r.State.LastSeq < s.last() || r.State.Msgs != r.State.LastSeq {
			return fmt.Errorf("it has %d messages up to sequence %d, and %d is acknowledged", r.State.Msgs, r.State.LastSeq, s.last())
		}
		_, err = host.Monitor(rig.Readiness)
		return errors.Join(err, condition(r))
	}
	return rig.Eventually(limit, func() error { return s.cluster.each(check) })
}

// isOffloaded allows for the block of the last message, which stays local, and for one that is closed but not full.
func isOffloaded(r replica) error {
	if r.Remote.Blocks == 0 || size(r.State.Bytes)-r.Remote.Bytes > 2*blockSize || r.Remote.Error != "" {
		return fmt.Errorf("of %v, the remote part is %+v", size(r.State.Bytes), r.Remote)
	}
	if r.requiredLevel() <= remoteLevel {
		return fmt.Errorf("blocks are remote, but the required API level is %d", r.requiredLevel())
	}
	return nil
}

func isRecalled(r replica) error {
	if r.Remote.Blocks > 0 || r.requiredLevel() >= remoteLevel {
		return fmt.Errorf("the remote part is %+v, and the required API level is %d", r.Remote, r.requiredLevel())
	}
	return nil
}

// checkAlarms requires that the metric and the list of problems both show a failing bucket, or that neither does.
func (s *server) checkAlarms(isFailing bool) error {
	metrics, metricsError := s.Monitor("/metrics")
	problems, problemsError := s.Monitor("/statusz")
	if err := errors.Join(metricsError, problemsError); err != nil {
		return err
	}
	metric := failingMetric.FindSubmatch(metrics)
	if metric == nil {
		return errors.New("/metrics lacks jetstream_remote_failing")
	}
	isListed := strings.Contains(string(problems), `"remote_storage_failing"`)
	if (string(metric[1]) == "1") != isFailing || isListed != isFailing {
		return fmt.Errorf("jetstream_remote_failing is %s, and whether /statusz lists the problem is %t", metric[1], isListed)
	}
	return nil
}
