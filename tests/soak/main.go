// Runs applications on the official Go, JavaScript, Python and Java clients against real servers, does to the servers
// what operators and accidents do, and reports what the applications felt.
//
// With --churn it checks instead that nothing grows with use; see churn.go.
//
// Order and counts are judged; times are only reported. A run goes on after a finding.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"rig"
)

const defaultInterval = 500 * time.Millisecond

var (
	binaries     = flag.String("servers", "", "the binaries of n0 to n3 and the leafnode, with commas; a shorter list repeats")
	processors   = flag.String("processors", "0", "how many processors each server sees, as a list like --servers; 0 is the real number")
	upgrade      = flag.String("upgrade", "", "the binary with which a server returns after it has stopped; the others get it after the events")
	urls         = flag.String("urls", "", "run only the workloads, against this cluster: nats://[user:password@]host:port, with commas")
	directory    = flag.String("directory", "", "where the report and the servers' files go")
	events       = flag.String("events", "", "what happens, in this order: step-down or, by default, "+strings.Join(scenarioNames(), ","))
	duration     = flag.Duration("duration", 0, "repeat the events for so long; SIGINT and SIGTERM end a run early, with its report")
	every        = flag.Duration("every", 0, "the least time from one of --events to the next")
	interval     = flag.Duration("interval", defaultInterval, "the rest between two operations of a workload")
	patience     = flag.Duration("patience", 100*time.Second, "how long the workloads may take to catch up after an event")
	quick        = flag.Bool("quick", false, "keep the readers that take up to 90 s to recover off the victim of a fault or an upgrade")
	extended     = flag.Bool("extended", false, "turn on the audit log, the sender header, a policy and remote storage, which only this server has")
	roaming      = flag.Bool("roaming", false, "connect the clients and the leafnode to the victims, not to n0")
	churnServers = flag.Int("churn", 0, "instead of applications and events, create and discard things for --duration, on 1 or 3 servers")
)

// soak is one run. With --urls it has no servers of its own.
type soak struct {
	cluster     rig.Cluster
	hub         []*rig.Node
	leaf        *rig.Node
	system      *nats.Conn
	assets      assets
	environment []string
	clients     map[string]*client
	ledger      ledger
	resources   resources
	report      report
	// The name of the scenario that is being played.
	scenario string
}

// The clients die with the thread that has started them, so that must be one that lasts.
func init() { runtime.LockOSThread() }

func main() {
	flag.Parse()
	if flag.Arg(0) == "application" {
		runApplication()
		return
	}
	if *events == "" {
		*events = defaultEvents()
	}
	for name := range strings.SplitSeq(*events, ",") {
		if name != stepDown.name && !slices.Contains(scenarioNames(), name) {
			log.Fatalf("no such event: %q", name)
		}
	}
	if flag.NArg() > 0 || *interval < time.Millisecond {
		log.Fatal("there are only options, and --interval is at least 1ms")
	}
	if !slices.Contains([]int{0, 1, 3}, *churnServers) {
		log.Fatal("--churn takes 1 or 3")
	}
	if err := emptyDirectory(); err != nil {
		log.Fatal(err)
	}

	s := &soak{cluster: rig.Cluster{Directory: *directory}, clients: map[string]*client{}, report: report{Arguments: os.Args[1:]}}
	s.ledger.tracks = map[string]*track{}
	s.ledger.log = must(os.Create(filepath.Join(*directory, "errors.log")))
	s.resources.samples = map[string][]sample{}
	if *churnServers > 0 {
		s.resources.warmUp = churnWarmUp
		s.note("the run", s.runChurn())
	} else {
		s.resources.warmUp = 2 * maxAge
		err := s.start()
		if err == nil {
			err = s.run()
		}
		s.note("the run", err)
	}
	s.finish()
	if len(s.report.Findings) > 0 {
		os.Exit(1)
	}
}

func scenarioNames() (names []string) {
	for _, scenario := range scenarios {
		names = append(names, scenario[0].name)
	}
	return names
}

// defaultEvents leaves the server of the clients running in a run with a duration, because a restart would hide a leak.
func defaultEvents() string {
	names := scenarioNames()
	if *duration > 0 {
		names = slices.DeleteFunc(names, func(name string) bool { return strings.HasPrefix(name, "home-") })
	}
	return strings.Join(names, ",")
}

// emptyDirectory removes the files of an earlier run, and refuses a directory that has others.
func emptyDirectory() error {
	remove := os.Remove
	if errorOf(os.Stat(filepath.Join(*directory, "errors.log"))) == nil && errorOf(os.Stat(filepath.Join(*directory, "report.txt"))) == nil {
		remove = os.RemoveAll
	}
	if err := remove(*directory); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return os.MkdirAll(*directory, 0o755)
}

func (s *soak) start() (err error) {
	s.save()
	names := languages
	if *urls != "" {
		s.environment = []string{"SOAK_HOME=" + *urls, "SOAK_SERVERS=" + *urls}
		s.assets.js = must(jetstream.New(connect(*urls)))
		err = s.assets.create(nil)
	} else {
		if err := s.startServers(); err != nil {
			return err
		}
		go s.resources.follow(background, s.cluster.Nodes, must(os.Create(filepath.Join(*directory, "samples.csv"))))
		names = append(names, "mqtt")
		s.system = connect("nats://sys:p@" + s.hub[0].ClientAddress)
		s.assets.js = must(jetstream.New(connect(urlsOf(s.hub[0]))))
		err = errors.Join(s.assets.create(&jetstream.Placement{Tags: []string{tagWithout(spare)}}), createMirror(connect(urlsOf(s.leaf))))
		err = errors.Join(err, s.assets.overhearCreations(&s.ledger))
		if *extended {
			go s.assets.fillBlocks()
		}
	}
	if err != nil {
		return err
	}
	stalled, err := s.startClients(names)
	if len(stalled) > 0 {
		return errors.New("the workloads do not start")
	}
	return err
}

// startClients starts or replaces client processes, and waits for their workloads.
func (s *soak) startClients(names []string) (stalled []string, err error) {
	for _, name := range names {
		if old := s.clients[name]; old != nil {
			old.kill()
		}
		started, err := startClient(name, s.environment, &s.ledger)
		if err != nil {
			return nil, err
		}
		s.clients[name] = started
	}
	stalled = s.catchUp("starting clients", isAny)
	s.turnPage("starting clients", stalled, nil, false)
	return stalled, nil
}

func (s *soak) run() error {
	interrupted, release := signal.NotifyContext(background, syscall.SIGINT, syscall.SIGTERM)
	defer release()
	// A second signal ends the program at once.
	context.AfterFunc(interrupted, release)
	fmt.Println("the workloads run")
	end := time.Now().Add(*duration)
	if *urls != "" {
		for isFirst := true; isFirst || interrupted.Err() == nil && time.Now().Before(end); isFirst = false {
			s.observe(event{"load", false, 5 * time.Second, calm.act}, nil)
		}
		return nil
	}

	s.observe(calm, nil)
	count := strings.Count(*events, ",") + 1
	for turn := 0; interrupted.Err() == nil && (turn < count || time.Now().Before(end)); turn++ {
		next := time.Now().Add(*every)
		if err := s.play(inTurn(*events, turn), s.hub[1+turn%2]); err != nil {
			return err
		}
		if time.Now().Before(next) {
			select {
			case <-interrupted.Done():
			case <-time.After(time.Until(next)):
			}
			s.observe(calm, nil)
		}
	}
	if *upgrade != "" && interrupted.Err() == nil {
		return s.finishUpgrade()
	}
	return nil
}

// finishUpgrade replaces the servers that no event has stopped, including that of the clients and the leafnode.
func (s *soak) finishUpgrade() error {
	for _, n := range s.cluster.Nodes {
		if n.Binary == *upgrade {
			continue
		}
		if err := s.replaceClients(s.observe(replacement, n)); err != nil {
			return err
		}
	}
	return nil
}

// play runs one scenario.
func (s *soak) play(name string, victim *rig.Node) error {
	s.scenario = name
	defer func() { s.scenario = "" }()
	if err := s.replaceClients(s.observe(stepDown, victim)); err != nil || name == stepDown.name {
		return err
	}
	scenario := scenarios[slices.Index(scenarioNames(), name)]
	// With version 0.1, a planned stop too leaves the slow readers waiting for the victim's return.
	readers, err := s.gatherReaders(victim, *quick && (!scenario[0].isPlanned || *upgrade != ""))
	s.note("reopening readers", err)
	// Our servers spread the leaders again after one of them has returned.
	s.note("gathering leaders", s.gatherLeaders(victim))
	// The event must not be blamed for these step-downs. To wait for all workloads would let the leaders spread again.
	s.turnPage("gathering leaders", s.catchUp("gathering leaders", isWorker), nil, true)

	var stalled []string
	for at, e := range scenario {
		stalled = s.observeStep(e, victim, readers, at == len(scenario)-1)
		if e.name == "hung-disk" {
			s.note(e.name, waitUntilUnhealthy(victim))
		}
	}
	if (!scenario[0].isPlanned || *roaming) && len(stalled) == 0 {
		// The next scenario must not be blamed for a second pause; see isShaken.
		s.note(name, s.reopen("js", "ordered"))
	}
	s.note("after "+name, inParallel(s.hub, func(n *rig.Node) error { return n.WaitUntilHealthy(rig.Readiness) }))
	return s.replaceClients(stalled)
}

// replaceClients restarts the clients of stalled workloads, so that the next event is not blamed for them.
func (s *soak) replaceClients(stalled []string) error {
	if len(stalled) == 0 {
		return nil
	}
	var stuck []string
	for _, track := range stalled {
		stuck = append(stuck, strings.Fields(track)[0])
	}
	return errorOf(s.startClients(slices.Compact(stuck)))
}

// observe makes an event happen and watches until all workloads have caught up. It returns those that have not.
func (s *soak) observe(e event, victim *rig.Node) (stalled []string) {
	return s.observeStep(e, victim, 0, true)
}

// observeStep observes one event of a scenario. Only the last event waits until the slow readers have caught up.
func (s *soak) observeStep(e event, victim *rig.Node, readers int, isLast bool) (stalled []string) {
	o := outcome{Name: e.name, Scenario: s.scenario, ReadersOnVictim: readers}
	if victim != nil {
		o.Victim = victim.Name
	}
	began := time.Now()
	fmt.Fprintln(s.ledger.log, began.Format(time.StampMilli), "===", e.name, o.Victim)
	finishHealth := watchHealth(s.hub)
	s.note(e.name, e.act(s, victim))
	time.Sleep(e.hold)
	stalled = s.catchUp(e.name, func(track string) bool { return isLast || !isSlowReader(track) })
	var paused []string
	if !isLast {
		paused = s.pausedReaders()
	}
	if !slices.ContainsFunc(stalled, isWorker) {
		var err error
		o.WaitingPulls, err = s.assets.countWaitingPulls()
		s.note(e.name, err)
	}

	o.Health = finishHealth()
	o.Felt = s.turnPage(e.name, stalled, paused, e.isPlanned)
	fmt.Println(began.Format(time.TimeOnly), o)
	if len(paused) > 0 {
		fmt.Println("still paused:", strings.Join(paused, ", "))
	}
	s.report.Events = append(s.report.Events, o)
	s.save()
	return stalled
}

func isAny(string) bool { return true }

func isWorker(track string) bool { return strings.HasSuffix(track, "worker") }

// isSlowReader tells whether a library takes up to 90 s to notice that the reader's consumer is lost. The ordered
// consumer of nats.js then also waits until the consumer's server is back.
func isSlowReader(track string) bool {
	return track == "js ordered" || track == "js watcher" || track == "java ordered"
}

// pausedReaders returns the slow readers that do not catch up within slowReaderGrace.
func (s *soak) pausedReaders() []string {
	for mark := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		paused := slices.DeleteFunc(s.ledger.behind(mark), func(track string) bool { return !isSlowReader(track) })
		if len(paused) == 0 || time.Since(mark) > *interval+slowReaderGrace {
			return paused
		}
	}
}

// catchUp gives each idle worker a job, and waits until the chosen workloads work and have got what was confirmed so far.
func (s *soak) catchUp(during string, isChosen func(track string) bool) (stalled []string) {
	deadline := time.Now().Add(*patience)
	job := fmt.Sprint(time.Now().UnixMilli())
	s.note(during, inParallel(languages, func(language string) error {
		return retry("a job for "+language, func(ctx context.Context) error {
			_, err := s.assets.js.Publish(ctx, "soak.jobs."+language, []byte(job), jetstream.WithMsgID(language+job))
			if err == nil {
				s.ledger.record(language, "jobs ok "+job, time.Now())
			}
			return err
		})
	}))

	mark := time.Now()
	// The jobs may have taken all the time.
	if mark.Add(*patience / 10).After(deadline) {
		deadline = mark.Add(*patience / 10)
	}
	behind := func() []string {
		return slices.DeleteFunc(s.ledger.behind(mark), func(track string) bool { return !isChosen(track) })
	}
	for stalled = behind(); len(stalled) > 0 && time.Now().Before(deadline); stalled = behind() {
		time.Sleep(100 * time.Millisecond)
	}
	if len(stalled) == 0 {
		s.note(during, errors.Join(s.assets.waitForAcks(), s.assets.waitForGets()))
	}
	return stalled
}

func (s *soak) turnPage(during string, stalled, paused []string, isPlanned bool) map[string]felt {
	// A client whose own server stops loses what is on its way.
	page, findings := s.ledger.turnPage(stalled, paused, isPlanned && !*roaming, time.Now())
	if !*roaming {
		findings = append(findings, strandedWorkers(during, page)...)
	}
	for _, finding := range findings {
		s.note(during, errors.New(finding))
	}
	return page
}

// note makes a finding of an error.
func (s *soak) note(during string, err error) {
	if err != nil {
		finding := fmt.Sprintf("%s %s: %s", time.Now().Format(time.TimeOnly), during, strings.ReplaceAll(err.Error(), "\n", "; "))
		fmt.Println("not ok", finding)
		s.report.Findings = append(s.report.Findings, finding)
	}
}

func (s *soak) save() {
	s.report.Trends = nil
	for _, n := range s.cluster.Nodes {
		s.report.Trends = append(s.report.Trends, s.resources.trends(n.Name)...)
	}
	s.note("saving the report", s.report.save())
}

func (s *soak) finish() {
	for _, c := range s.clients {
		c.kill()
	}
	s.note("the end", s.cluster.Close())
	s.save()
	for _, t := range s.report.Trends {
		if t.Verdict == grows {
			s.note("the end", fmt.Errorf("%s of %s grows: %.1f", t.Resource, t.Server, t.Thirds))
		}
	}
	s.report.IsComplete = true
	s.save()
	fmt.Println("see", filepath.Join(*directory, "report.txt"))
	fmt.Println(s.report.sum())
}
