// The Kafka brokers of the comparison in replicas.go. The script `run` puts Kafka on Java's CLASSPATH.

package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"rig"
)

const (
	// Three Java machines start slowly on few cores.
	kafkaStartPatience = 3 * time.Minute
	// The topic in which Kafka stores the commits of consumer groups.
	offsetsTopic = "__consumer_offsets"
)

var javaOptions = []string{
	// Kafka's start scripts choose these options.
	"-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
	"-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15",
	// compilingTime cannot see a thread that has ended.
	"-XX:-UseDynamicNumberOfCompilerThreads",
	"-Dlog4j2.level=WARN",
}

// kafkaCluster is three brokers that are also the KRaft controllers. They serve all runs, because new brokers would
// spend a run compiling their code. The zero value is a cluster that has not started.
type kafkaCluster struct {
	brokers   *deployment
	listeners []string
	client    *kgo.Client
	admin     *kadm.Client
	// The topic of the latest run, and the number of topics so far.
	topic      string
	topicCount int
}

// prepare starts and warms up the brokers on its first call. It returns when they leave the processors to the next run.
func (k *kafkaCluster) prepare() error {
	if k.brokers == nil {
		if err := k.start(); err != nil {
			return fmt.Errorf("starting Kafka: %w", err)
		}
		if err := k.warmUp(); err != nil {
			return fmt.Errorf("warming up Kafka: %w", err)
		}
	}
	// Otherwise the kernel would write the topic's unsynced messages during a run of this server.
	if err := k.deleteTopic(); err != nil {
		return err
	}
	return rig.Eventually(patience, k.checkIdle)
}

// end stops the brokers, if they were started. After a failure, their logs and stores stay.
func (k *kafkaCluster) end(failure error) error {
	if k.brokers == nil {
		return failure
	}
	return k.brokers.end(failure)
}

func (k *kafkaCluster) connect(options ...kgo.Opt) (*kgo.Client, error) {
	// By default, a client that asks a broker too early about a new topic waits for seconds before it asks again.
	return kgo.NewClient(append(options, kgo.SeedBrokers(k.listeners...), kgo.MetadataMinAge(50*time.Millisecond))...)
}

// replaceTopic creates an empty topic, and gives the commits of consumer groups the same durability.
func (k *kafkaCluster) replaceTopic(mode durability) (string, error) {
	if err := k.deleteTopic(); err != nil {
		return "", err
	}

	// Leaders and followers sync when they have appended so many messages. The largest number is Kafka's default.
	flushMessages := "1"
	if mode == unsynced {
		flushMessages = strconv.FormatInt(math.MaxInt64, 10)
	}
	// Brokers apply metadata in order, so a broker that has the new topic has this change too.
	altered, err := k.admin.AlterTopicConfigs(background, []kadm.AlterConfig{{Name: "flush.messages", Value: &flushMessages}}, offsetsTopic)
	for _, reply := range altered {
		err = errors.Join(err, reply.Err)
	}
	if err != nil {
		return "", err
	}

	k.topicCount++
	k.topic = fmt.Sprint(streamName, k.topicCount)
	if err := k.createTopic(flushMessages); err != nil {
		return "", err
	}
	return k.topic, rig.Eventually(patience, func() error { return k.checkReplicas(k.topic) })
}

// checkReplicas returns an error unless all replicas of the topic are in sync.
func (k *kafkaCluster) checkReplicas(topic string) error {
	topics, err := k.admin.ListTopicsWithInternal(background, topic)
	return errors.Join(err, topics.Error(), expect("the number of in-sync replicas", len(topics[topic].Partitions[0].ISR), replicaCount))
}

func (k *kafkaCluster) start() (err error) {
	if k.brokers, err = newDeployment(); err != nil {
		return err
	}
	addresses, err := k.brokers.addresses(2 * replicaCount)
	if err != nil {
		return err
	}
	k.listeners = addresses[:replicaCount]
	for number := range replicaCount {
		if err := k.startBroker(number, addresses[replicaCount:]); err != nil {
			return err
		}
	}

	if k.client, err = k.connect(); err != nil {
		return err
	}
	k.brokers.disconnects = append(k.brokers.disconnects, k.client.Close)
	k.admin = kadm.NewClient(k.client)
	return rig.Eventually(kafkaStartPatience, func() error {
		// The first search for a group's coordinator creates the topic of the commits.
		attempt, cancel := context.WithTimeout(background, time.Second)
		defer cancel()
		if err := k.admin.FindGroupCoordinators(attempt, workerName).Error(); err != nil {
			return err
		}
		return k.checkReplicas(offsetsTopic)
	})
}

func (k *kafkaCluster) startBroker(number int, controllers []string) error {
	var voters []string
	for voter, address := range controllers {
		voters = append(voters, fmt.Sprintf("%d@%s", voter, address))
	}
	store := filepath.Join(k.brokers.Directory, fmt.Sprint("n", number))
	settings := []string{
		fmt.Sprint("node.id=", number),
		"process.roles=broker,controller",
		"log.dirs=" + store,
		fmt.Sprintf("listeners=PLAINTEXT://%s,CONTROLLER://%s", k.listeners[number], controllers[number]),
		"controller.listener.names=CONTROLLER",
		"controller.quorum.voters=" + strings.Join(voters, ","),
		"min.insync.replicas=2",
		// A run has one group with one member, so there is nothing to spread and nobody to wait for.
		"offsets.topic.num.partitions=1",
		"group.initial.rebalance.delay.ms=0",
		"group.coordinator.append.linger.ms=0",
		// The files of a deleted topic go before the next run.
		"log.segment.delete.delay.ms=100",
	}
	file := store + ".properties"
	if err := os.WriteFile(file, []byte(strings.Join(settings, "\n")), 0o644); err != nil {
		return err
	}

	// Any 16 bytes in Base64 are a cluster ID.
	format := exec.Command("java", "kafka.tools.StorageTool", "format", "--config", file, "--cluster-id", "YmVuY2hlcy9vdGhlcnMvMQ")
	if output, err := format.CombinedOutput(); err != nil {
		return fmt.Errorf("formatting %s: %w: %s", store, err, output)
	}
	return k.brokers.startOther("java", slices.Concat(javaOptions, []string{"kafka.Kafka", file})...)
}

// warmUp repeats all workloads until the brokers have compiled their code, or until the time limit.
func (k *kafkaCluster) warmUp() error {
	for round, began := 0, time.Now(); time.Since(began) < *kafkaWarmUp; round++ {
		var percentages []float64
		for at, w := range replicaWorkloads {
			// Each round has both modes, because Java discards compiled code when a branch is first taken.
			mode := []durability{synced, unsynced}[(round+at)%2]
			m, err := measure(w, func(w workload, d *deployment) (operations, error) { return startPartition(k, mode, w, d) })
			if err != nil {
				return err
			}
			percentages = append(percentages, m.compilingPercent)
		}
		log.Printf("Kafka warms up: after %.0f s, compiling takes %.0f%% of its CPU time", time.Since(began).Seconds(), median(percentages))
		if median(percentages) <= maxCompilingPercent {
			break
		}
	}
	return nil
}

// createTopic always makes the first broker the leader, so that only this broker must compile a leader's code.
func (k *kafkaCluster) createTopic(flushMessages string) error {
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{
		Topic: k.topic,
		// The protocol requires -1 for both counts beside an assignment.
		NumPartitions:     -1,
		ReplicationFactor: -1,
		ReplicaAssignment: []kmsg.CreateTopicsRequestTopicReplicaAssignment{{Replicas: []int32{0, 1, 2}}},
		Configs:           []kmsg.CreateTopicsRequestTopicConfig{{Name: "flush.messages", Value: &flushMessages}},
	}}
	reply, err := request.RequestWith(background, k.client)
	if err != nil {
		return err
	}
	for _, topic := range reply.Topics {
		err = errors.Join(err, kerr.ErrorForCode(topic.ErrorCode))
	}
	return err
}

func (k *kafkaCluster) deleteTopic() error {
	if k.topic == "" {
		return nil
	}
	_, err := k.admin.DeleteTopic(background, k.topic)
	k.topic = ""
	return err
}

// checkIdle returns an error if the brokers use more than a tenth of a core, as they do while they compile.
func (k *kafkaCluster) checkIdle() error {
	const period = 200 * time.Millisecond
	before, beforeError := k.brokers.usage()
	time.Sleep(period)
	after, afterError := k.brokers.usage()
	if err := errors.Join(beforeError, afterError); err != nil {
		return err
	}
	if used := after.cpu - before.cpu; used > period/10 {
		return fmt.Errorf("without clients, Kafka uses %v of CPU in %v", used, period)
	}
	return nil
}

// compilingTime returns the CPU time of the JIT compilers in a Java process.
func compilingTime(pid int) (sum time.Duration, err error) {
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))
	if err != nil {
		return 0, err
	}
	for _, thread := range threads {
		// Linux shortens "C2 CompilerThread0". A thread whose name cannot be read has ended, so it is no compiler.
		if name, err := os.ReadFile(thread + "/comm"); err != nil || !strings.Contains(string(name), "CompilerThre") {
			continue
		}
		statistics, err := os.ReadFile(thread + "/schedstat")
		if err != nil {
			return 0, err
		}
		var running time.Duration
		if _, err := fmt.Sscan(string(statistics), &running); err != nil {
			return 0, fmt.Errorf("the CPU time of %s: %w", thread, err)
		}
		sum += running
	}
	return sum, nil
}
