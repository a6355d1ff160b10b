//! How long responders are waited for.
//!
//! A handshake waits on a thread for the responder of its client's certificate, and there are only so
//! many threads. So that one responder that does not answer cannot take them all from the clients of
//! others, few handshakes wait for one responder at a time; and once it has been silent, it is left
//! alone for a moment, after which one handshake tries it again.

use crate::base::config::url::Url;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Handshakes that wait for one responder.
const MAX_ASKING: usize = 16;
/// Others wait for this long for one of these places. A responder that goes on answering is waited
/// for longer.
const PLACE_WAIT: Duration = Duration::from_millis(250);
/// A responder goes on answering if its last answer is not older than this.
const STEADY: Duration = Duration::from_secs(1);
/// How long a responder that was silent is left alone.
const LEFT_ALONE: Duration = Duration::from_secs(5);
/// Responders that are remembered after they were silent. They stand in certificates of trusted
/// authorities, so there are few.
const MAX_SILENT: usize = 1024;

/// Why a responder is not asked.
const SILENT: &str = "responder has not answered a moment ago";
const CROWDED: &str = "too many wait for the responder";

/// What is known of a responder.
#[derive(Debug, Default)]
struct Known {
    asking: usize,
    answered: Option<Instant>,
    /// It was silent, and is left alone until then.
    silent_until: Option<Instant>,
}

/// The responders that are being asked, or have been silent.
#[derive(Debug, Default)]
pub struct Patience {
    responders: Mutex<BTreeMap<String, Known>>,
    place_is_free: Condvar,
}

impl Patience {
    /// Asks a responder unless it is known to be silent, or too many wait for it. `ask` fails where
    /// there is no answer at all.
    ///
    /// # Errors
    /// There is no answer, or the responder is not asked.
    pub fn ask<T>(
        &self,
        address: &str,
        timeout: Duration,
        ask: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        let host = Url::parse(address).map_or_else(|_| address.to_owned(), |url| url.host);
        self.enter(&host, timeout)?;
        let begun = Instant::now();
        let answer = ask();
        self.leave(&host, begun, answer.is_ok());
        answer
    }

    /// Takes a place among those who wait for the responder.
    fn enter(&self, host: &str, timeout: Duration) -> Result<(), String> {
        let begun = Instant::now();
        let mut responders = self.responders.lock();
        loop {
            let now = Instant::now();
            let known = responders.entry(host.to_owned()).or_default();
            let places = match known.silent_until {
                Some(until) if now < until => return Err(SILENT.to_owned()),
                Some(_) if known.asking > 0 => return Err(SILENT.to_owned()),
                Some(_) => 1,
                None => MAX_ASKING,
            };
            if known.asking < places {
                known.asking += 1;
                return Ok(());
            }
            let is_steady = known.answered.is_some_and(|at| now.duration_since(at) < STEADY);
            let patience = if is_steady { timeout } else { PLACE_WAIT.min(timeout) };
            let until = begun + patience;
            if now >= until {
                return Err(CROWDED.to_owned());
            }
            self.place_is_free.wait_until(&mut responders, until.min(now + PLACE_WAIT));
        }
    }

    fn leave(&self, host: &str, begun: Instant, answered: bool) {
        let mut responders = self.responders.lock();
        let now = Instant::now();
        let Some(known) = responders.get_mut(host) else { return };
        known.asking = known.asking.saturating_sub(1);
        if answered {
            known.answered = Some(now);
            known.silent_until = None;
        } else if known.answered.is_none_or(|at| at < begun) {
            // Nobody else has got an answer meanwhile either.
            known.silent_until = Some(now + LEFT_ALONE);
        }
        let of_use = |known: &Known| {
            let steady = known.answered.is_some_and(|at| now.duration_since(at) < STEADY);
            known.asking > 0 || known.silent_until.is_some_and(|until| now < until) || steady
        };
        if responders.len() > MAX_SILENT {
            responders.retain(|_, known| of_use(known));
        }
        drop(responders);
        self.place_is_free.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const URL: &str = "http://silent.example/ocsp";
    const LONG: Duration = Duration::from_secs(60);

    /// 200 connections with one certificate, whose responder did not answer, kept everybody else out.
    #[test]
    fn few_wait_for_a_silent_responder_and_none_for_a_moment_afterwards() {
        let patience = Patience::default();
        let (asked, asks) = mpsc::channel();
        let (silence, ends) = mpsc::channel::<()>();
        let ends = Mutex::new(ends);
        let silent = || {
            asked.send(()).unwrap();
            // Returns when the other end is gone.
            let _ = ends.lock().recv();
            Err::<(), _>("i/o timeout".to_owned())
        };
        std::thread::scope(|scope| {
            let waiting: Vec<_> =
                (0..MAX_ASKING).map(|_| scope.spawn(|| patience.ask(URL, LONG, silent))).collect();
            asks.iter().take(MAX_ASKING).for_each(drop);
            let refused = patience.ask(URL, LONG, || Ok(()));
            assert_eq!(refused.unwrap_err(), CROWDED);
            assert_eq!(patience.ask("http://other.example", LONG, || Ok(1)), Ok(1));
            drop(silence);
            for waiting in waiting {
                assert_eq!(waiting.join().unwrap().unwrap_err(), "i/o timeout");
            }
        });
        assert_eq!(patience.ask(URL, LONG, || Ok(())).unwrap_err(), SILENT);
        // When the moment is over, one of them tries again.
        let over = |known: &mut Known| known.silent_until = Some(Instant::now());
        patience.responders.lock().values_mut().for_each(over);
        let others = || patience.ask(URL, LONG, || Ok(())).unwrap_err();
        assert_eq!(patience.ask(URL, LONG, || Ok(others())), Ok(SILENT.to_owned()));
        assert_eq!(patience.ask(URL, LONG, || Ok(2)), Ok(2));
    }

    #[test]
    fn one_answer_that_does_not_come_is_no_silence() {
        let patience = Patience::default();
        let lost = patience.ask(URL, LONG, || {
            patience.ask(URL, LONG, || Ok(()))?;
            Err::<(), _>("i/o timeout".to_owned())
        });
        assert!(lost.is_err());
        assert_eq!(patience.ask(URL, LONG, || Ok(3)), Ok(3));
    }
}
