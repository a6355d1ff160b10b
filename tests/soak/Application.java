// The workloads on jnats. application.go explains them, and clients.go what they print.

import io.nats.client.*;
import io.nats.client.api.*;
import io.nats.client.support.Status;
import io.nats.service.Service;
import io.nats.service.ServiceEndpoint;
import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.time.LocalTime;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Callable;

public class Application {
    static final long INTERVAL_MS = Long.parseLong(System.getenv("SOAK_INTERVAL_MS"));
    static final byte[] CONTENT = "0123456789".repeat(1000).getBytes();
    static final int WRONG_LAST_SEQUENCE = 10071;

    interface Operation {
        long run(long number) throws Exception;
    }

    final Connection nc = connect(System.getenv("SOAK_HOME"));
    final JetStream js = insist(nc::jetStream);
    final KeyValue kv = insist(() -> nc.keyValue("SOAK"));
    final ObjectStore objects = insist(() -> nc.objectStore("SOAK"));

    public static void main(String[] arguments) throws Exception {
        try {
            new Application().run();
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    void run() throws Exception {
        for (String url : System.getenv("SOAK_SERVERS").split(",")) {
            serve(connect(url));
        }
        insist(() -> work("worker", "SOAK_EVENTS"));
        insist(() -> work("idle-worker", "SOAK_JOBS"));
        Map<String, Callable<AutoCloseable>> open = Map.of("ordered", this::readInOrder, "watcher", this::watch);
        Map<String, AutoCloseable> readers = new HashMap<>();
        open.forEach((workload, attempt) -> readers.put(workload, insist(attempt)));

        repeat("publisher", 1, this::publish);
        repeat("put", 1, number -> kv.put("java", "value"));
        repeat("lock", 4, this::lock);
        repeat("objects", 10, this::putAndGetObject);
        repeat("service", 1, this::request);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String workload; (workload = input.readLine()) != null; ) {
            readers.get(workload).close();
            readers.put(workload, insist(open.get(workload)));
        }
    }

    static void say(String workload, String text) {
        System.out.println(workload + " " + text.replace('\n', ' '));
    }

    static void log(Object error) {
        System.err.println(LocalTime.now() + " " + error);
    }

    static void sleep(long milliseconds) {
        try {
            Thread.sleep(milliseconds);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    /** Repeats a step of the set-up until it succeeds. */
    static <T> T insist(Callable<T> attempt) {
        while (true) {
            try {
                return attempt.call();
            } catch (Exception error) {
                log(error);
                sleep(500);
            }
        }
    }

    /** The library reports the errors of all consumers to one listener of the connection. */
    static class Listener implements ErrorListener {
        static String workloadOf(JetStreamSubscription subscription) {
            return switch (subscription.getStreamName()) {
                case "SOAK_JOBS" -> "idle-worker";
                case "KV_SOAK" -> "watcher";
                case "OBJ_SOAK" -> "objects";
                default -> "java".equals(subscription.getConsumerName()) ? "worker" : "ordered";
            };
        }

        @Override
        public void heartbeatAlarm(Connection nc, JetStreamSubscription subscription, long streamSequence, long consumerSequence) {
            say(workloadOf(subscription), "heartbeat");
        }

        @Override
        public void pullStatusError(Connection nc, JetStreamSubscription subscription, Status status) {
            say(workloadOf(subscription), "error " + status);
        }

        @Override
        public void errorOccurred(Connection nc, String error) {
            log(error);
        }

        @Override
        public void exceptionOccurred(Connection nc, Exception error) {
            log(error);
        }
    }

    static Connection connect(String urls) {
        Options options = Options.builder().servers(urls.split(",")).maxReconnects(-1).errorListener(new Listener()).build();
        return insist(() -> Nats.connect(options));
    }

    static void repeat(String workload, int rests, Operation operation) {
        new Thread(() -> {
            for (long number = Long.parseLong(System.getenv("SOAK_FIRST")); ; ) {
                try {
                    say(workload, "ok " + operation.run(number));
                    number++;
                    sleep(INTERVAL_MS * rests);
                } catch (Exception error) {
                    say(workload, "error " + error);
                    sleep(INTERVAL_MS);
                }
            }
        }).start();
    }

    static String textOf(Message message) {
        return new String(message.getData()).trim();
    }

    static void serve(Connection nc) {
        ServiceEndpoint echo = ServiceEndpoint.builder()
            .endpointName("echo")
            .endpointSubject("soak.echo.java")
            .handler(request -> request.respond(nc, request.getData()))
            .build();
        Service.builder().connection(nc).name("java").version("1.0.0").addServiceEndpoint(echo).build().startService();
    }

    MessageConsumer work(String workload, String stream) throws Exception {
        return js.getConsumerContext(stream, "java").consume(message -> {
            say(workload, "ok " + textOf(message) + " " + message.metaData().deliveredCount());
            message.ack();
        });
    }

    AutoCloseable readInOrder() throws Exception {
        var configuration = new OrderedConsumerConfiguration().filterSubject("soak.events.java").deliverPolicy(DeliverPolicy.Last);
        long reader = System.currentTimeMillis();
        return js.getStreamContext("SOAK_EVENTS")
            .createOrderedConsumer(configuration)
            .consume(message -> say("ordered", "ok " + textOf(message) + " " + reader));
    }

    AutoCloseable watch() throws Exception {
        long reader = System.currentTimeMillis();
        return kv.watch("java", new KeyValueWatcher() {
            @Override
            public void watch(KeyValueEntry entry) {
                say("watcher", "ok " + entry.getRevision() + " " + reader);
            }

            @Override
            public void endOfData() {}
        });
    }

    long publish(long number) throws Exception {
        byte[] payload = String.format("%-1000d", number).getBytes();
        js.publish("soak.events.java", payload, PublishOptions.builder().messageId("java" + number).build());
        return number;
    }

    /** Returns false if the write met another revision than it expected. */
    boolean release(long revision) throws Exception {
        try {
            kv.delete("lock", revision);
            return true;
        } catch (JetStreamApiException error) {
            rethrowUnlessConflict(error);
            return false;
        }
    }

    static void rethrowUnlessConflict(JetStreamApiException error) throws JetStreamApiException {
        if (error.getApiErrorCode() != WRONG_LAST_SEQUENCE) {
            throw error;
        }
    }

    long lock(long number) throws Exception {
        long revision;
        try {
            revision = kv.create("lock", "java".getBytes());
        } catch (JetStreamApiException error) {
            rethrowUnlessConflict(error);
            KeyValueEntry entry = kv.get("lock");
            if (entry != null && "java".equals(entry.getValueAsString())) {
                release(entry.getRevision());
            }
            return 0;
        }
        if (!release(revision)) {
            say("lock", "wrong the lock changed while it was held");
        }
        return 0;
    }

    long putAndGetObject(long number) throws Exception {
        objects.put("java", CONTENT);
        ByteArrayOutputStream content = new ByteArrayOutputStream();
        objects.get("constant", content);
        if (!Arrays.equals(content.toByteArray(), CONTENT)) {
            say("objects", "wrong other content");
        }
        return 0;
    }

    long request(long number) throws Exception {
        Message reply = nc.request("soak.echo.java", Long.toString(number).getBytes(), Duration.ofSeconds(1));
        if (reply == null) {
            throw new IOException("no reply");
        }
        if (!textOf(reply).equals(Long.toString(number))) {
            say("service", "wrong the reply to another request");
        }
        return 0;
    }
}
