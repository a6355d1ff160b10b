package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"rig"
)

// The clients are on n0, the victims are n1 and n2 in turn, and the streams are on these three unless they are moved.
var hubNames = []string{"n0", "n1", "n2", spare}

const spare = "n3"

const hubSettings = `server_tags: [%s]
leafnodes { listen: %q, no_advertise: true }
mqtt { listen: %q, stream_replicas: 3 }
# The health probes would take hours to fill the default history, which looks like a leak.
max_closed_clients: 100
lame_duck_grace_period: "2s"
lame_duck_duration: "30s"
accounts {
  SYS { users: [{ user: sys, password: p }] }
  A { jetstream: enabled, users: [{ user: a, password: p }] }
}
system_account: SYS
no_auth_user: a
`

// tagWithout returns the tag that all servers of the hub have but one.
func tagWithout(server string) string { return "not-" + server }

// inTurn returns an item of a list with commas, which repeats as often as needed.
func inTurn(list string, at int) string {
	items := strings.Split(list, ",")
	return items[at%len(items)]
}

func urlsOf(nodes ...*rig.Node) string {
	var urls []string
	for _, n := range nodes {
		urls = append(urls, "nats://"+n.ClientAddress)
	}
	return strings.Join(urls, ",")
}

// startServers starts the hub and its leafnode, and notes where the clients are to connect.
func (s *soak) startServers() error {
	var remotes, brokers []string
	for _, name := range hubNames {
		var leafnodes, mqtt string
		n, err := s.addServer(name, "hub")
		if err := errors.Join(err, s.cluster.Reserve(&leafnodes), s.cluster.Reserve(&mqtt)); err != nil {
			return err
		}
		var tags []string
		for _, other := range hubNames {
			if other != name {
				tags = append(tags, tagWithout(other))
			}
		}
		n.Settings = fmt.Sprintf(hubSettings, strings.Join(tags, ", "), leafnodes, mqtt)
		if *extended {
			if err := extend(n); err != nil {
				return err
			}
		}
		s.hub = append(s.hub, n)
		remotes = append(remotes, strconv.Quote("nats://a:p@"+leafnodes))
		brokers = append(brokers, mqtt)
	}
	for _, victim := range s.hub[1:3] {
		victim.Machine.HasFaultyDisk = strings.Contains(*events, "hung-disk")
	}
	if err := s.cluster.Mesh(); err != nil {
		return err
	}

	from, to := 0, 1
	if *roaming {
		from, to = 1, 3
	}
	leaf, err := s.addServer("leaf", "edge")
	if err != nil {
		return err
	}
	leaf.Settings = fmt.Sprintf("leafnodes { remotes: [{ urls: [%s] }] }\n", strings.Join(remotes[from:to], ", "))
	s.leaf = leaf
	// The device knows only one address, so it stays on n0.
	s.environment = []string{
		"SOAK_HOME=" + urlsOf(s.hub[from:to]...), "SOAK_SERVERS=" + urlsOf(s.hub...), "SOAK_LEAF=" + urlsOf(leaf), "SOAK_MQTT=" + brokers[0],
	}

	if err := s.cluster.Start(); err != nil {
		return err
	}
	return inParallel(s.cluster.Nodes, checkProcessors)
}

// extend turns on the features that --extended names.
func extend(n *rig.Node) error {
	dir, err := filepath.Abs(*directory)
	archive := filepath.Join(dir, "archive")
	n.Settings = strings.Replace(n.Settings, "jetstream: enabled", `jetstream: enabled, sender_header: ["soak.>"]`, 1)
	n.Settings += fmt.Sprintf("audit_log: %q\n", filepath.Join(dir, n.Name+".audit"))
	n.JetStream += fmt.Sprintf(`, remote_storage { url: %q }, policies: [{ consumer: "*", metadata { nak_backoff: "1s,1m" } }]`, archive)
	return errors.Join(err, os.MkdirAll(archive, 0o700))
}

func (s *soak) addServer(name, domain string) (*rig.Node, error) {
	at := len(s.cluster.Nodes)
	count, parseError := strconv.Atoi(inTurn(*processors, at))
	n, err := s.cluster.Add(name, inTurn(*binaries, at))
	n.JetStream = "domain: " + domain
	n.Machine = &rig.Machine{Processors: count}
	return n, errors.Join(parseError, err)
}

func checkProcessors(n *rig.Node) error {
	var varz struct{ Cores int }
	err := rig.Eventually(rig.StepTime, func() error {
		page, err := n.Monitor("/varz")
		return errors.Join(err, json.Unmarshal(page, &varz))
	})
	if err != nil {
		return err
	}
	if wanted := n.Machine.Processors; wanted != 0 && varz.Cores != wanted {
		return fmt.Errorf("%s sees %d processors, not %d: does a cgroup limit it?", n.Name, varz.Cores, wanted)
	}
	return nil
}
