package main

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"golang.org/x/sys/unix"
	"rig"
)

// deployment owns the servers and the clients of one run.
type deployment struct {
	rig.Cluster
	// The servers of another system.
	programs []*exec.Cmd
	// Servers that outlive the run. Their usage counts, but another deployment stops them.
	borrowed    []*exec.Cmd
	disconnects []func()
}

func newDeployment() (*deployment, error) {
	directory, err := os.MkdirTemp("", "nats-others-")
	return &deployment{Cluster: rig.Cluster{Directory: directory}}, err
}

// startOurs starts a single server or a cluster. The settings are for the top level and for the block `jetstream`.
func (d *deployment) startOurs(count int, settings, jetStreamSettings string) error {
	routes, err := d.addresses(count)
	if err != nil {
		return err
	}
	for number, route := range routes {
		n, err := d.Add(fmt.Sprint("n", number), *ours)
		if err != nil {
			return err
		}
		n.Settings, n.JetStream = settings, jetStreamSettings
		if count > 1 {
			n.Settings += fmt.Sprintf("\ncluster { name: C, listen: %q, routes: [\"nats://%s\"] }\n", route, strings.Join(routes, `", "nats://`))
		}
	}
	return d.Start()
}

// startOther starts a server of another system, without waiting until it is ready.
func (d *deployment) startOther(name string, arguments ...string) error {
	log, err := os.Create(filepath.Join(d.Directory, fmt.Sprintf("%s-%d.log", name, len(d.programs))))
	if err != nil {
		return err
	}
	defer log.Close()
	program := exec.Command(name, arguments...)
	program.Dir, program.Stdout, program.Stderr = d.Directory, log, log
	if err := program.Start(); err != nil {
		return err
	}
	d.programs = append(d.programs, program)
	return nil
}

// addresses reserves so many ports on loopback.
func (d *deployment) addresses(count int) ([]string, error) {
	addresses := make([]string, count)
	for at := range addresses {
		if err := d.Reserve(&addresses[at]); err != nil {
			return nil, err
		}
	}
	return addresses, nil
}

// connectToOurs spreads the clients evenly over the servers.
func (d *deployment) connectToOurs(client int) (jetstream.JetStream, error) {
	conn, err := nats.Connect(d.Nodes[client%len(d.Nodes)].ClientAddress)
	if err != nil {
		return nil, err
	}
	d.disconnects = append(d.disconnects, conn.Close)
	return jetstream.New(conn, jetstream.WithDefaultTimeout(patience))
}

// end stops all clients and servers. After a failure, the logs and the stores stay.
func (d *deployment) end(failure error) error {
	for _, disconnect := range d.disconnects {
		disconnect()
	}
	for _, program := range d.programs {
		failure = errors.Join(failure, program.Process.Kill())
		// The only possible error reports the kill.
		_ = program.Wait()
	}
	if failure = errors.Join(failure, d.Close()); failure != nil {
		return fmt.Errorf("%w (see %s)", failure, d.Directory)
	}
	return os.RemoveAll(d.Directory)
}

// usage is the sum over all servers.
type usage struct {
	cpu time.Duration
	// The part of cpu that the JIT compilers of the borrowed servers took.
	compiling     time.Duration
	residentBytes int
}

func (d *deployment) usage() (sum usage, err error) {
	var pids []int
	for _, n := range d.Nodes {
		pid, _ := n.Pid()
		pids = append(pids, pid)
	}
	for _, program := range slices.Concat(d.programs, d.borrowed) {
		pids = append(pids, program.Process.Pid)
	}
	for _, program := range d.borrowed {
		compiling, err := compilingTime(program.Process.Pid)
		if err != nil {
			return sum, err
		}
		sum.compiling += compiling
	}
	for _, pid := range pids {
		// This is the clock of clock_getcpuclockid(3). The figures in /proc count only ticks of 10 ms.
		var clock unix.Timespec
		if err := unix.ClockGettime(int32(^pid<<3|2), &clock); err != nil {
			return sum, fmt.Errorf("the CPU time of process %d: %w", pid, err)
		}
		sum.cpu += time.Duration(clock.Nano())

		sizes, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
		if err != nil {
			return sum, err
		}
		var virtualPages, residentPages int
		if _, err := fmt.Sscan(string(sizes), &virtualPages, &residentPages); err != nil {
			return sum, fmt.Errorf("the memory of process %d: %w", pid, err)
		}
		sum.residentBytes += residentPages * os.Getpagesize()
	}
	return sum, nil
}

// payload is the content of every message and value.
var payload = slices.Repeat([]byte(rand.Text()), payloadSize)[:payloadSize]
