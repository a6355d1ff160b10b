//! Limits waiting for OCSP responders.
//!
//! A handshake blocks a thread while it waits for the responder of its client's certificate, and
//! the number of threads is limited. To keep one unresponsive responder from taking all threads,
//! only a few handshakes wait for the same responder at a time. After a responder has failed to
//! answer, it is not queried for a short time, and then one handshake retries it.

use crate::config::url::Url;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The maximum number of handshakes that wait for one responder.
const MAX_REQUESTING: usize = 16;
/// How long other handshakes wait for a slot. They wait longer if the responder keeps answering.
const SLOT_WAIT: Duration = Duration::from_millis(250);
/// A responder counts as answering if its last reply is no older than this.
const STEADY: Duration = Duration::from_secs(1);
/// How long a responder is not queried after it has failed to answer.
const BACKOFF: Duration = Duration::from_secs(5);
/// The maximum number of silent responders that are remembered. Responders come from certificates
/// of trusted CAs, so there are few.
const MAX_SILENT: usize = 1024;

/// The error for a responder that is in backoff.
const SILENT: &str = "responder has not answered a moment ago";
const CROWDED: &str = "too many wait for the responder";

/// The state of one responder.
#[derive(Debug, Default)]
struct ResponderState {
    asking: usize,
    replied: Option<Instant>,
    /// The end of the backoff, if the responder has failed to answer.
    silent_until: Option<Instant>,
}

/// The responders that are being asked, or have been silent.
#[derive(Debug, Default)]
pub(crate) struct ResponderLimiter {
    responders: Mutex<BTreeMap<String, ResponderState>>,
    slot_is_free: Condvar,
}

impl ResponderLimiter {
    /// Queries a responder, unless it is in backoff or too many handshakes wait for it. `ask` must
    /// fail only if there is no reply at all.
    ///
    /// # Errors
    /// There is no reply, or the responder is not asked.
    pub(crate) fn ask<T>(
        &self,
        address: &str,
        timeout: Duration,
        ask: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        let host = Url::parse(address).map_or_else(|_| address.to_owned(), |url| url.host);
        self.enter(&host, timeout)?;
        let begun = Instant::now();
        let response = ask();
        self.leave(&host, begun, response.is_ok());
        response
    }

    /// Takes one of the responder's request slots.
    fn enter(&self, host: &str, timeout: Duration) -> Result<(), String> {
        let begun = Instant::now();
        let mut responders = self.responders.lock();
        loop {
            let now = Instant::now();
            let known = responders.entry(host.to_owned()).or_default();
            let slots = match known.silent_until {
                Some(until) if now < until => return Err(SILENT.to_owned()),
                Some(_) if known.asking > 0 => return Err(SILENT.to_owned()),
                Some(_) => 1,
                None => MAX_REQUESTING,
            };
            if known.asking < slots {
                known.asking += 1;
                return Ok(());
            }

            let is_steady = known.replied.is_some_and(|at| now.duration_since(at) < STEADY);
            let max_wait = if is_steady { timeout } else { SLOT_WAIT.min(timeout) };
            let until = begun + max_wait;
            if now >= until {
                return Err(CROWDED.to_owned());
            }
            self.slot_is_free.wait_until(&mut responders, until.min(now + SLOT_WAIT));
        }
    }

    fn leave(&self, host: &str, begun: Instant, replied: bool) {
        let mut responders = self.responders.lock();
        let now = Instant::now();
        let Some(known) = responders.get_mut(host) else { return };
        known.asking = known.asking.saturating_sub(1);
        if replied {
            known.replied = Some(now);
            known.silent_until = None;
        } else if known.replied.is_none_or(|at| at < begun) {
            // This request got no reply, and no other request has got one since it began. Start the
            // backoff.
            known.silent_until = Some(now + BACKOFF);
        }

        let of_use = |known: &ResponderState| {
            let steady = known.replied.is_some_and(|at| now.duration_since(at) < STEADY);
            known.asking > 0 || known.silent_until.is_some_and(|until| now < until) || steady
        };
        if responders.len() > MAX_SILENT {
            responders.retain(|_, known| of_use(known));
        }
        drop(responders);
        self.slot_is_free.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const URL: &str = "http://silent.example/ocsp";
    const LONG: Duration = Duration::from_secs(60);

    /// Regression test: 200 connections that presented a certificate whose responder did not answer
    /// locked out all other clients.
    #[test]
    fn an_unresponsive_responder_blocks_a_limited_number_of_handshakes_and_is_then_backed_off() {
        let limiter = ResponderLimiter::default();
        let (requested, asks) = mpsc::channel();
        let (silence, ends) = mpsc::channel::<()>();
        let ends = Mutex::new(ends);
        let silent = || {
            requested.send(()).unwrap();
            // Block until the sender is dropped.
            let _ = ends.lock().recv();
            Err::<(), _>("i/o timeout".to_owned())
        };
        std::thread::scope(|scope| {
            let waiting: Vec<_> = (0..MAX_REQUESTING)
                .map(|_| scope.spawn(|| limiter.ask(URL, LONG, silent)))
                .collect();
            asks.iter().take(MAX_REQUESTING).for_each(drop);
            let refused = limiter.ask(URL, LONG, || Ok(()));
            assert_eq!(refused.unwrap_err(), CROWDED);
            assert_eq!(limiter.ask("http://other.example", LONG, || Ok(1)), Ok(1));
            drop(silence);
            for waiting in waiting {
                assert_eq!(waiting.join().unwrap().unwrap_err(), "i/o timeout");
            }
        });
        assert_eq!(limiter.ask(URL, LONG, || Ok(())).unwrap_err(), SILENT);
        // After the backoff, one handshake retries.
        let over = |known: &mut ResponderState| known.silent_until = Some(Instant::now());
        limiter.responders.lock().values_mut().for_each(over);
        let others = || limiter.ask(URL, LONG, || Ok(())).unwrap_err();
        assert_eq!(limiter.ask(URL, LONG, || Ok(others())), Ok(SILENT.to_owned()));
        assert_eq!(limiter.ask(URL, LONG, || Ok(2)), Ok(2));
    }

    #[test]
    fn one_lost_answer_does_not_cause_a_backoff() {
        let limiter = ResponderLimiter::default();
        let lost = limiter.ask(URL, LONG, || {
            limiter.ask(URL, LONG, || Ok(()))?;
            Err::<(), _>("i/o timeout".to_owned())
        });
        assert!(lost.is_err());
        assert_eq!(limiter.ask(URL, LONG, || Ok(3)), Ok(3));
    }
}
