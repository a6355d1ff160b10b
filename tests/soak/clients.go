package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"
)

var languages = []string{"go", "js", "py", "java"}

// client is the process that runs the workloads of one library. Its only setting is that it never gives up
// reconnecting. It prints what happens, and the ledger judges that:
//
//	WORKLOAD ok NUMBER [DETAIL]  the number of a message or a revision; a worker adds the delivery count, and an
//	                             ordered consumer or watcher the time at which the application opened it
//	WORKLOAD error TEXT          the library gave the application an error
//	WORKLOAD heartbeat           the library reported a missed heartbeat
//	WORKLOAD wrong TEXT          a result that no fault excuses
//
// The line "ordered" or "watcher" on its input makes it close that reader and open a new one.
type client struct {
	name    string
	command *exec.Cmd
	input   io.Writer
	ended   chan struct{}
}

// rests returns the number of intervals for which a workload rests after a success.
func rests(workload string) time.Duration {
	switch workload {
	case "lock":
		return 4
	case "objects":
		return 10
	}
	return 1
}

func startClient(name string, environment []string, book *ledger) (*client, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	words := map[string][]string{
		"go":   {self, "application"},
		"js":   {"node", "application.mjs"},
		"py":   {"venv/bin/python", "application.py"},
		"java": {"java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-cp", "jnats.jar:.", "Application"},
		"mqtt": {"venv/bin/python", "device.py"},
	}[name]
	log, err := os.OpenFile(filepath.Join(*directory, name+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return nil, err
	}
	defer log.Close()

	// The numbers of a new process are above those of all earlier ones.
	first := time.Now().UnixMilli()
	c := &client{name: name, command: exec.Command(words[0], words[1:]...), ended: make(chan struct{})}
	c.command.Dir = filepath.Dir(self)
	c.command.Env = append(os.Environ(), fmt.Sprint("SOAK_FIRST=", first), fmt.Sprint("SOAK_INTERVAL_MS=", interval.Milliseconds()))
	c.command.Env = append(c.command.Env, environment...)
	c.command.Stderr = log
	c.command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if c.input, err = c.command.StdinPipe(); err != nil {
		return nil, err
	}
	output, err := c.command.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := c.command.Start(); err != nil {
		return nil, err
	}

	book.expect(name, first, *urls == "", time.Now())
	go func() {
		defer close(c.ended)
		for lines := bufio.NewScanner(output); lines.Scan(); {
			book.record(name, lines.Text(), time.Now())
		}
	}()
	return c, nil
}

func (c *client) kill() {
	c.command.Process.Kill()
	<-c.ended
	c.command.Wait()
}
