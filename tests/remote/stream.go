package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"rig"
)

// requestTime is how long a client waits for a reply before it tries again.
const requestTime = 10 * time.Second

// stream is a client of one stream, whose only subject is its name.
type stream struct {
	*ledger
	name    string
	cluster *cluster
	client  jetstream.JetStream
}

// createStream makes a stream with a replica on each server. It stays local if remoteAfter is empty.
func (c *cluster) createStream(name string, messageSize size, remoteAfter string) (*stream, error) {
	client, err := c.connect()
	if err != nil {
		return nil, err
	}
	s := &stream{newLedger(messageSize), name, c, client}
	return s, rig.Eventually(c.patience, func() error {
		_, err := client.CreateStream(context.Background(), s.configuration(remoteAfter))
		return err
	})
}

func (s *stream) configuration(remoteAfter string) jetstream.StreamConfig {
	config := jetstream.StreamConfig{Name: s.name, Replicas: len(s.cluster.servers), AllowDirect: true}
	if remoteAfter != "" {
		config.Metadata = map[string]string{"remote_after": remoteAfter}
	}
	return config
}

func (s *stream) update(remoteAfter string) error {
	_, err := s.client.UpdateStream(context.Background(), s.configuration(remoteAfter))
	return err
}

// call sends a request to the JetStream API, for the fields that nats.go does not have.
func (s *stream) call(subject string, request, reply any) error {
	var body []byte
	if request != nil {
		var err error
		if body, err = json.Marshal(request); err != nil {
			return err
		}
	}
	message, err := s.client.Conn().Request("$JS.API."+subject, body, requestTime)
	if err != nil {
		return err
	}
	var failure struct{ Error *jetstream.APIError }
	if err := json.Unmarshal(message.Data, &failure); err != nil {
		return err
	}
	if failure.Error != nil {
		return failure.Error
	}
	return json.Unmarshal(message.Data, reply)
}

// lead makes a server the stream's leader.
func (s *stream) lead(leader *server) error {
	return s.moveLeader("STREAM", s.name, leader)
}

// moveLeader makes a server the leader of a "STREAM", or of a "CONSUMER" whose name is STREAM.CONSUMER.
func (s *stream) moveLeader(kind, name string, leader *server) error {
	if len(s.cluster.servers) == 1 {
		return nil
	}
	var lastStepDown time.Time
	return rig.Eventually(s.cluster.patience, func() error {
		var info struct{ Cluster jetstream.ClusterInfo }
		if err := s.call(kind+".INFO."+name, nil, &info); err != nil || info.Cluster.Leader == leader.Name {
			return err
		}
		err := fmt.Errorf("%q leads %s instead of %s", info.Cluster.Leader, name, leader.Name)
		if time.Since(lastStepDown) < time.Second {
			return err
		}
		lastStepDown = time.Now()
		placement := map[string]any{"placement": map[string]string{"preferred": leader.Name}}
		return errors.Join(err, s.call(kind+".LEADER.STEPDOWN."+name, placement, new(any)))
	})
}
