//! Scenarios of core NATS.

use crate::connection::{Connection, new_inbox, write_publish};
use crate::load::{Arguments, Fallible, Load, payload, random_numbers};
use crate::transport::{Address, CHUNK_BYTES, TIMEOUT};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const SUBJECT: &str = "load.subject";

/// The size of a `MSG` for the subscription 1.
fn delivery_bytes(subject: &str, size: usize) -> usize {
    format!("MSG {subject} 1 {size}\r\n").len() + size + 2
}

/// Waits until the server at `from` knows the current subscriptions of `to`. Interest propagates in
/// order, so the arrival of a new subscription implies all earlier ones.
fn wait_for_interest(from: &str, to: &str) -> Fallible<()> {
    if Address::parse(from).server == Address::parse(to).server {
        return Ok(());
    }
    let (subject, began) = (new_inbox(), Instant::now());
    let (mut publisher, mut probe) =
        (Connection::open(from)?, Connection::subscribed(to, &subject)?);
    while began.elapsed() < TIMEOUT {
        publisher.transport.send(format!("PUB {subject} 0\r\n\r\n"))?;
        if probe.message_within(Duration::from_millis(20))?.is_some() {
            return Ok(());
        }
    }
    Err(format!("messages from {from} do not reach {to}").into())
}

fn add_publisher(
    load: &mut Load,
    address: &str,
    subject: &str,
    size: usize,
    count: usize,
) -> Fallible<()> {
    let (mut publisher, mut one) = (Connection::open(address)?, Vec::new());
    write_publish(&mut one, subject, &payload(size));
    load.add(move || publisher.transport.flood(&one, count).and_then(|()| publisher.flush()));
    Ok(())
}

/// An operation is a delivery, or a publish if there are no subscribers.
pub fn fan_out(arguments: &Arguments) -> Fallible<Load> {
    let (publishers, subscribers) = (arguments.count("pubs", 1)?, arguments.take("subs", 1)?);
    let (size, each) =
        (arguments.take("size", 16)?, arguments.take("msgs", 2_000_000)? / publishers);
    let to = arguments.take("to", arguments.address.clone())?;
    let subject = arguments.take("subject", SUBJECT.to_owned())?;
    let seen_as = arguments.take("seen_as", subject.clone())?;
    let mut load = Load::new(each * publishers * usize::max(subscribers, 1));
    for _ in 0..subscribers {
        let mut subscriber = Connection::subscribed(&to, &seen_as)?;
        let mut missing = each * publishers * delivery_bytes(&seen_as, size);
        load.add(move || {
            while missing > 0 {
                missing = missing.saturating_sub(subscriber.transport.discard()?);
            }
            Ok(())
        });
    }
    wait_for_interest(&arguments.address, &to)?;
    for _ in 0..publishers {
        add_publisher(&mut load, &arguments.address, &subject, size, each)?;
    }
    Ok(load)
}

pub fn queue(arguments: &Arguments) -> Fallible<Load> {
    let (size, count) = (arguments.take("size", 16)?, arguments.count("msgs", 2_000_000)?);
    let to = arguments.take("to", arguments.address.clone())?;
    let join = |_| Connection::subscribed(&to, &format!("{SUBJECT} workers"));
    let members = (0..arguments.count("subs", 4)?).map(join).collect::<Fallible<Vec<_>>>()?;
    let sockets = members.iter().map(|member| member.transport.socket.try_clone());
    let sockets = Arc::new(sockets.collect::<Result<Vec<_>, _>>()?);
    let (received, total) = (Arc::new(AtomicUsize::new(0)), count * delivery_bytes(SUBJECT, size));
    let mut load = Load::new(count);
    for mut member in members {
        let (received, sockets) = (received.clone(), sockets.clone());
        load.add(move || {
            while received.load(Ordering::SeqCst) < total {
                match member.transport.discard() {
                    Ok(bytes) => _ = received.fetch_add(bytes, Ordering::SeqCst),
                    Err(error) if received.load(Ordering::SeqCst) < total => return Err(error),
                    Err(_) => return Ok(()),
                }
            }
            // The other members of the queue group are waiting for messages that will not come, so
            // shut their sockets down. Some sockets are already closed.
            sockets.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Read));
            Ok(())
        });
    }
    wait_for_interest(&arguments.address, &to)?;
    add_publisher(&mut load, &arguments.address, SUBJECT, size, count)?;
    Ok(load)
}

/// An operation is a request with its reply.
pub fn request_reply(arguments: &Arguments) -> Fallible<Load> {
    let (requesters, window) = (arguments.count("conns", 1)?, arguments.count("inflight", 1)?);
    let (size, each) = (arguments.take("size", 16)?, arguments.take("msgs", 50_000)? / requesters);
    let to = arguments.take("to", arguments.address.clone())?;
    let mut load = Load::new(each * requesters);
    let mut responder = Connection::subscribed(&to, SUBJECT)?;
    load.add(move || {
        let mut replies = Vec::new();
        for _ in 0..each * requesters {
            let request = responder.message()?;
            write_publish(&mut replies, &request.reply, &request.payload);
            if !responder.has_message() {
                responder.transport.send(replies.drain(..))?;
            }
        }
        Ok(())
    });
    for _ in 0..requesters {
        let mut requester = Connection::requester(&arguments.address)?;
        let (subjects, payload) = ([SUBJECT.to_owned()], payload(size));
        load.add_timed(move || requester.repeat_requests((each, window), &subjects, &payload));
    }
    wait_for_interest(&arguments.address, &to)?;
    wait_for_interest(&to, &arguments.address)?;
    Ok(load)
}

pub fn scattered_subjects(arguments: &Arguments) -> Fallible<Load> {
    let count = arguments.count("subs", 100_000)?;
    let subject = |n: usize| format!("load.{}.{}.{n}", n % 100, n / 100 % 100);
    many_subscriptions(arguments, (0..count).map(subject), |random| subject(random % count))
}

pub fn wildcards(arguments: &Arguments) -> Fallible<Load> {
    let filter = |n: usize| match (n % 4, n / 4 % 500, n / 4 % 700) {
        (0, first, _) => format!("load.{first}.*.{n}"),
        (1, first, _) => format!("load.{first}.{n}.>"),
        (2, _, second) => format!("load.*.{second}.{n}"),
        (_, first, second) => format!("load.{first}.{second}.*"),
    };
    let subject = |n: usize| format!("load.{}.{}.{}", n % 500, n / 500 % 700, n / 7 % 50_000);
    many_subscriptions(arguments, (0..arguments.count("subs", 10_000)?).map(filter), subject)
}

/// One subscriber with all `filters`, and one publisher whose subjects come from random numbers.
fn many_subscriptions(
    arguments: &Arguments,
    filters: impl Iterator<Item = String>,
    subject: impl Fn(usize) -> String,
) -> Fallible<Load> {
    const LAST: &[u8] = b"the last message";
    let mut subscriber = Connection::subscribed(&arguments.address, "last")?;
    let lines = filters.zip(2..).map(|(filter, id): (_, u64)| format!("SUB {filter} {id}\r\n"));
    subscriber.execute(lines.collect::<String>())?;
    let (count, payload, mut out) = (arguments.count("msgs", 1_000_000)?, payload(16), Vec::new());
    for random in random_numbers().take(count) {
        write_publish(&mut out, subject(random), &payload);
    }
    write_publish(&mut out, "last", LAST);
    let (mut publisher, mut load) = (Connection::open(&arguments.address)?, Load::new(count));
    load.add(move || {
        out.chunks(CHUNK_BYTES).try_for_each(|chunk| publisher.transport.send(chunk))?;
        publisher.flush()
    });
    load.add(move || {
        let transport = &mut subscriber.transport;
        while !transport.received().windows(LAST.len()).any(|bytes| bytes == LAST) {
            transport.fill()?;
            // Keep only the end of the input, where `LAST` will appear. That is enough, because
            // only a PING can follow the last message.
            transport.consume(transport.received().len().saturating_sub(2 * LAST.len()))?;
        }
        Ok(())
    });
    Ok(load)
}

/// Opens idle connections to measure the servers' resident memory, which is read while the
/// connections are still open.
pub fn idle(arguments: &Arguments) -> Fallible<Load> {
    let (count, address) = (arguments.count("conns", 1_000)?, arguments.address.clone());
    let mut load = Load::new(count);
    load.add(move || {
        let open = |n| Connection::subscribed(&address, &format!("load.idle.{n}"));
        std::mem::forget((0..count).map(open).collect::<Fallible<Vec<_>>>()?);
        Ok(())
    });
    Ok(load)
}
