//! Tests the reactor without sockets. The test service treats each line as a command.

use super::*;
use crate::egress::{HOLD_ABOVE_BYTES, Recovery, Staged};
use crate::layer::{CloseReason, Decoded, Layer, LayerError, TIMED_BYTES};
use crate::tls::Handshake;
use std::net::SocketAddr;

const LIMITS: Limits =
    Limits { max_pending_bytes: 16 * HOLD_ABOVE_BYTES, write_deadline_ms: 10_000 };

#[derive(Default)]
struct Lines {
    /// Where `flood` sends its bytes.
    target: Option<Arc<Egress>>,
    ends: Vec<String>,
}

impl Service for Lines {
    type Conn = ();
    type Message = Token;

    fn input(&mut self, (): &mut (), io: &mut Io<'_>, input: &mut Input<'_>) -> Taken {
        let bytes = input.bytes();
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
            return Taken { used: 0, wanted: bytes.len() + 1, more: false, secure: false };
        };
        match std::str::from_utf8(&bytes[..end]).expect("text").split_once(' ') {
            Some(("arm", millis)) => io.arm(1, millis.parse().expect("a number")),
            Some(("close", last)) => {
                io.reply().extend_from_slice(last.as_bytes());
                io.close(true);
            }
            Some(("pause", _)) => io.pause(),
            Some(("flood", count)) => {
                let target = self.target.as_ref().expect("a target");
                let count = count.parse().expect("a number");
                io.stager.stage(target).0.buffer().resize(count, b'x');
                io.stager.account(count);
            }
            _ => io.reply().extend_from_slice(&bytes[..=end]),
        }
        Taken { used: end + 1, wanted: 0, more: end + 1 < bytes.len(), secure: false }
    }

    fn timer(&mut self, (): &mut (), io: &mut Io<'_>, _: u8) {
        let line = format!("timer at {}\n", io.now);
        io.reply().extend_from_slice(line.as_bytes());
    }

    fn message(&mut self, core: &mut Core<Self>, paused: Token) {
        core.with(self, paused, |_, (), io| io.resume());
    }

    fn closed(&mut self, (): (), _: &mut Io<'_>, cause: Cause) {
        self.ends.push(format!("{cause:?}"));
    }

    fn holds_producer(&self, (): &()) -> bool {
        true
    }

    fn write_deadline(&mut self, (): &mut (), _: usize, _: usize, _: bool) -> DeadlineAction {
        DeadlineAction::Close
    }

    fn accepted(&mut self, _: &mut Core<Self>, _: ListenerId, _: TcpStream, _: SocketAddr) {}
    fn accept_failed(&mut self, _: ListenerId, _: &io::Error, _: Duration) {}
    fn handshake(&mut self, _: Token, _: Handshake) {}
    fn secured(&mut self, (): &mut (), _: &mut Io<'_>, _: &rustls::CommonState) {}
    fn stalled(&mut self, (): &mut (), _: &Arc<Egress>) {}
    fn recovered(&mut self, (): &mut (), _: Recovery) {}
    fn pass_ended(&mut self, _: Duration) {}
}

struct Rig {
    reactor: Reactor<Lines>,
    service: Lines,
    now: u64,
}

impl Rig {
    fn new() -> Rig {
        let reactor = Reactor::new(Arc::default()).expect("a poll");
        Rig { reactor, service: Lines::default(), now: 0 }
    }

    fn connect(&mut self) -> Token {
        self.reactor.core().adopt_detached(LIMITS, |_| ())
    }

    /// Connects the receiver of floods.
    fn connect_target(&mut self) -> Token {
        let target = &mut self.service.target;
        self.reactor.core().adopt_detached(LIMITS, |io| *target = Some(io.egress().clone()))
    }

    fn wait(&mut self, millis: u64) {
        self.now += millis;
        self.reactor.run_at(&mut self.service, Duration::from_millis(self.now));
    }

    fn output(&mut self, token: Token) -> String {
        String::from_utf8(self.reactor.core().take_output(token)).expect("text")
    }

    fn ask(&mut self, token: Token, text: &str) -> String {
        self.reactor.core().inject(token, text.as_bytes());
        self.wait(0);
        self.output(token)
    }
}

#[test]
fn a_partial_command_is_carried_over_to_the_next_read() {
    let mut rig = Rig::new();
    let client = rig.connect();
    assert_eq!(rig.ask(client, "one\ntw"), "one\n");
    assert_eq!(rig.ask(client, "o"), "");
    assert_eq!(rig.ask(client, "\nthree\n"), "two\nthree\n");
}

#[test]
fn a_timer_fires_once_at_the_earliest_time_it_was_armed_for() {
    let mut rig = Rig::new();
    let client = rig.connect();
    rig.ask(client, "arm 500\narm 100\narm 300\n");
    rig.wait(99);
    assert_eq!(rig.output(client), "");
    rig.wait(1);
    assert_eq!(rig.output(client), "timer at 100\n");
    rig.wait(1_000);
    assert_eq!(rig.output(client), "");
}

#[test]
fn a_paused_connection_keeps_its_input_and_its_timers_until_it_is_resumed() {
    let mut rig = Rig::new();
    let (client, other) = (rig.connect(), rig.connect());
    assert_eq!(rig.ask(client, "arm 5\npause now\nkept\n"), "");
    assert_eq!(rig.ask(other, "served\n"), "served\n");
    rig.wait(5);
    assert_eq!(rig.ask(client, "later\n"), "timer at 5\n");
    rig.reactor.sender().send(client);
    rig.wait(0);
    assert_eq!(rig.output(client), "kept\nlater\n");
}

#[test]
fn a_closed_connection_is_freed_after_its_output_is_sent_and_its_token_becomes_stale() {
    let mut rig = Rig::new();
    let client = rig.connect();
    rig.reactor.core().inject(client, b"close bye\nignored\n");
    rig.wait(100);
    assert_eq!((rig.service.ends.len(), rig.reactor.core().connections()), (1, 1));
    assert_eq!(rig.output(client), "bye");
    rig.wait(100);
    assert_eq!(rig.reactor.core().connections(), 0);
    let next = rig.connect();
    assert_eq!(
        (next.key, rig.ask(client, "stale\n"), rig.output(next)),
        (client.key, String::new(), String::new())
    );
}

#[test]
fn a_publisher_stalls_until_the_reader_drains_unless_the_reader_has_stopped() {
    let mut rig = Rig::new();
    let (publisher, reader) = (rig.connect(), rig.connect_target());
    let flood = format!("flood {}\nnext\n", 2 * HOLD_ABOVE_BYTES);
    assert_eq!(rig.ask(publisher, &flood), "");
    assert_eq!(rig.output(reader).len(), 2 * HOLD_ABOVE_BYTES);
    assert_eq!(rig.ask(publisher, ""), "next\n");
    assert_eq!(rig.ask(publisher, &flood), "");
    rig.wait(10);
    assert_eq!(rig.output(publisher), "next\n");
    assert_eq!(
        rig.ask(publisher, &flood),
        "next\n",
        "the reader lags, and is not waited for again"
    );
}

#[test]
fn exceeding_max_pending_closes_the_reader_but_not_the_publisher() {
    let mut rig = Rig::new();
    let (publisher, reader) = (rig.connect(), rig.connect_target());
    rig.ask(publisher, &format!("flood {}\n", LIMITS.max_pending_bytes + 1));
    assert_eq!(rig.service.ends, ["SlowConsumerPending"]);
    assert!(!rig.reactor.core().is_open(reader));
    assert_eq!(rig.ask(publisher, "on\n"), "on\n");
}

/// A layer that leaves the bytes unchanged, but takes a measurable time to encode them.
struct Unchanged;

impl Layer for Unchanged {
    fn decode(&mut self, _: &mut [u8], filled: usize) -> Result<Decoded, LayerError> {
        Ok(Decoded { filled, ..Decoded::default() })
    }

    fn encode(&mut self, _: &mut Staged, _: &mut dyn FnMut(Vec<u8>)) {
        let began = Instant::now();
        while began.elapsed().is_zero() {
            std::hint::spin_loop();
        }
    }

    fn close(&mut self, _: &CloseReason, _: &mut Staged) {}
}

/// Regression test: sixteen HTTP event streams blocked their reactor for seconds in each pass.
#[test]
fn large_output_waits_for_the_next_pass_when_the_encoding_budget_is_used_up() {
    let mut rig = Rig::new();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let ours = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    ours.set_nonblocking(true).unwrap();
    let core = rig.reactor.core();
    let socket = TcpStream::from_std(ours);
    let token = core.adopt(socket, LIMITS, |io| io.add_layer(Box::new(Unchanged))).unwrap();
    let egress = core.entry(token).unwrap().egress.clone();

    core.encode_time = write::ENCODE_TIME_PER_PASS;
    for (bytes, pending) in [(1, 0), (TIMED_BYTES, TIMED_BYTES)] {
        core.with(&mut rig.service, token, |_, (), io| {
            io.reply().resize(bytes, b'x');
            io.hand_over_now();
        });
        core.flush(token);
        assert_eq!(egress.pending_bytes(), pending);
    }
    assert!(core.is_busy() && core.to_encode.len() == 1);

    core.encode_some();
    assert_eq!(egress.pending_bytes(), 0);
    assert!(core.to_encode.is_empty() && !core.encode_time.is_zero());
}
