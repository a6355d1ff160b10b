package rig

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// Readiness is the probe for which a rolling restart waits.
	Readiness = "/healthz"
	// MetaOnly leaves out streams and consumers: those of watchers that a fault has cut short may linger.
	MetaOnly = "/healthz?js-meta-only=true"
)

const configuration = `server_name: %s
listen: %q
http: %q
jetstream {
  store_dir: %q
  %s
}
%s`

// Node is one server. A change of its fields takes effect at its next start.
type Node struct {
	Name, Binary, Store, ClientAddress, MonitorAddress string
	// Further configuration: at the top level, and in the block `jetstream`.
	Settings, JetStream string
	// A complete configuration file, which replaces the generated one. It must use the addresses above.
	Configuration string
	// Command-line arguments, which replace the configuration file. Store then only names the log.
	Arguments []string
	// The server's environment variables. If this is nil, the server inherits those of this process.
	Environment []string
	// Without a Machine, the server's system calls go straight to the kernel.
	Machine *Machine

	routeAddress string
	process      atomic.Pointer[os.Process]
	ended        chan error
}

// Start starts the server, for the first time or again on the same store.
func (n *Node) Start() error {
	arguments := n.Arguments
	if arguments == nil {
		if err := n.writeConfiguration(); err != nil {
			return err
		}
		arguments = []string{"-c", n.Store + ".conf"}
	}
	log, err := os.OpenFile(n.Store+".log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(n.Binary, arguments...)
	command.Env = n.Environment
	command.Stderr = log
	// No server stays behind if this program is killed, not even a paused one.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}

	started, ended := make(chan error), make(chan error, 1)
	go func() {
		// The filter and Pdeathsig both belong to the thread, which ends with this goroutine.
		runtime.LockOSThread()
		var err error
		if n.Machine != nil {
			err = n.Machine.intercept()
		}
		if err == nil {
			err = command.Start()
		}
		started <- err
		ended <- command.Wait()
	}()
	err = <-started
	n.process.Store(command.Process)
	n.ended = ended
	return err
}

func (n *Node) writeConfiguration() error {
	text := fmt.Appendf(nil, configuration, n.Name, n.ClientAddress, n.MonitorAddress, n.Store, n.JetStream, n.Settings)
	if n.Configuration != "" {
		text = []byte(n.Configuration)
	}
	return os.WriteFile(n.Store+".conf", text, 0o644)
}

// Pid returns the id of the server's process, and whether it has one. Any goroutine may call it.
func (n *Node) Pid() (int, bool) {
	if process := n.process.Load(); process != nil {
		return process.Pid, true
	}
	return 0, false
}

// Signal sends a signal to the server.
func (n *Node) Signal(signal syscall.Signal) error {
	process := n.process.Load()
	if process == nil {
		return fmt.Errorf("%s does not run", n.Name)
	}
	return process.Signal(signal)
}

// Stop sends a signal and waits for the server's end, which must be a clean one.
func (n *Node) Stop(signal syscall.Signal) error {
	if err := n.Signal(signal); err != nil {
		return errors.Join(err, n.Kill())
	}
	select {
	case err := <-n.ended:
		n.process.Store(nil)
		return err
	case <-time.After(StepTime):
		return errors.Join(fmt.Errorf("%s does not stop", n.Name), n.Kill())
	}
}

// Kill returns an error if the server had ended by itself, which the healthy ones would otherwise hide.
func (n *Node) Kill() error {
	process := n.process.Swap(nil)
	if process == nil {
		return nil
	}
	hadEnded := process.Kill() != nil
	if state := <-n.ended; hadEnded {
		return fmt.Errorf("%s has ended by itself: %v", n.Name, state)
	}
	return nil
}

// Monitor returns a page of the monitoring port. Any status but 200 is an error.
func (n *Node) Monitor(path string) ([]byte, error) {
	monitor := http.Client{Timeout: 5 * time.Second}
	reply, err := monitor.Get("http://" + n.MonitorAddress + path)
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	body, err := io.ReadAll(reply.Body)
	if reply.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s of %s: %s: %s", path, n.Name, reply.Status, bytes.TrimSpace(body))
	}
	return body, err
}

// WaitUntilHealthy returns when the server passes the probe.
func (n *Node) WaitUntilHealthy(probe string) error {
	return Eventually(StepTime, func() error {
		_, err := n.Monitor(probe)
		return err
	})
}
