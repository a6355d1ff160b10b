// Command remote tests and measures streams whose old blocks are in S3. The head of `run` describes its steps and options.
package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"time"
)

// step is a part of a command that --steps can select.
type step struct {
	name string
	run  func() error
}

func main() {
	log.SetFlags(log.Ltime)
	log.SetOutput(os.Stdout)
	if err := run(os.Args[1:]); err != nil {
		log.Fatal("FAILED: ", err)
	}
	log.Print("passed")
}

func run(arguments []string) error {
	commands := map[string]func(*options, *bucket) error{"faults": runFaults, "measure": runMeasure}
	if len(arguments) == 0 || commands[arguments[0]] == nil {
		return errors.New("the first argument must be `faults` or `measure`")
	}
	o, err := parseOptions(arguments[0], arguments[1:])
	if err != nil {
		return err
	}
	if o.directory, err = os.MkdirTemp(o.directory, arguments[0]+"-"); err != nil {
		return err
	}

	b, err := startBucket(o)
	if err == nil {
		err = errors.Join(commands[arguments[0]](o, b), b.stop())
	}
	if err != nil {
		return fmt.Errorf("%w\nThe logs and stores are in %s", err, o.directory)
	}
	return os.RemoveAll(o.directory)
}

// selectSteps returns the steps in a list with commas, in their usual order. An empty list selects all steps.
func selectSteps(all []step, list string) ([]step, error) {
	if list == "" {
		return all, nil
	}
	names := strings.Split(list, ",")
	for _, name := range names {
		if !slices.ContainsFunc(all, func(s step) bool { return s.name == name }) {
			return nil, fmt.Errorf("there is no step %q", name)
		}
	}
	return slices.DeleteFunc(all, func(s step) bool { return !slices.Contains(names, s.name) }), nil
}

// runSteps stops at the first failure, because later steps would start from an unknown state.
func runSteps(steps []step) error {
	for _, s := range steps {
		began := time.Now()
		log.Print("step ", s.name)
		if err := s.run(); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		log.Printf("ok %s (%.1f s)", s.name, time.Since(began).Seconds())
	}
	return nil
}

// note prints a detail of the current step.
func note(format string, arguments ...any) {
	log.Printf("  "+format, arguments...)
}
