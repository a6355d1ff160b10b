//! Runs a program on both sides in lockstep.
//!
//! Many effects of a step happen after its reply. Both sides are therefore polled until they show
//! the same state, and only what still differs at the timeout is a difference. Polling hides a
//! reply that precedes its effect, so with `--immediate` a client also reads directly after each
//! reply.

mod backup;
mod inspection;
mod requests;
mod servers;
mod session;
mod wire;

pub use wire::Message;

use crate::comparison::{
    self, Context, Difference, Divergence, Normaliser, Repair, StaleReads, UNEXPLAINED, Verdict,
};
use crate::mode::{Mode, Side};
use crate::programs::{Action, Program, Step};
use serde_json::Value;
use servers::{Servers, TENANTS};
use session::Session;
use std::collections::BTreeSet;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a run waits for the effects of each step.
#[derive(Clone, Copy)]
pub struct Pace {
    /// The delay before the first comparison. Without the delay, the sides look the same when
    /// neither has acted yet, and the next step races with the current step.
    rest: Duration,
    /// How long the sides may differ.
    patience: Duration,
}

impl Pace {
    /// The pace for the search. A difference at this pace is only a suspicion.
    pub const QUICK: Pace = Pace::from_millis(2, 400);
    /// The pace for rechecking a suspected difference.
    pub const CAREFUL: Pace = Pace::from_millis(20, 1500);
    /// The pace for the final verdict, slow enough for a loaded machine.
    pub const SLOW: Pace = Pace::from_millis(100, 5000);

    const fn from_millis(rest: u64, patience: u64) -> Pace {
        Pace { rest: Duration::from_millis(rest), patience: Duration::from_millis(patience) }
    }
}

/// The result of one program. The program ends early once the sides' states have diverged.
#[derive(Default)]
pub struct Run {
    /// What the left side showed after each step.
    pub observations: Vec<Value>,
    pub differences: Vec<Difference>,
    /// The sentences of the manual that explained other differences.
    pub deliberate: BTreeSet<&'static str>,
    /// The sentences of the divergences after which a consumer was recreated.
    pub recreations: BTreeSet<&'static str>,
    /// The stale reads of each step that was followed by immediate reads.
    pub stale_reads: Vec<StaleReads>,
    /// The reason why the program ended before all its steps were compared.
    pub divergence: Option<Divergence>,
}

/// The servers of both sides, which are replaced when they fail or have no unused accounts.
pub struct Pair {
    mode: Mode,
    immediate: bool,
    sides: [Side; 2],
    /// The servers, with the number of their first unused accounts.
    running: Option<([Servers; 2], usize)>,
}

impl Pair {
    /// Finds the binaries. The first program starts them.
    pub fn new(mode: Mode, immediate: bool) -> io::Result<Pair> {
        Ok(Pair { mode, immediate, sides: mode.sides()?, running: None })
    }

    /// Runs a program. A server that dies or hangs is a difference; one that does not start, an error.
    pub fn run(&mut self, program: &Program, pace: Pace) -> io::Result<Run> {
        let (mut servers, tenant) = match self.running.take() {
            Some(running) => running,
            None => {
                ([Servers::start(&self.sides[0])?, Servers::start(&self.sides[1])?], TENANTS.start)
            }
        };

        let mut lockstep = Lockstep {
            mode: self.mode,
            immediate: self.immediate,
            pace,
            number: 0,
            earlier: Vec::new(),
            history: Vec::new(),
            run: Run::default(),
        };
        let result = lockstep.program(&mut servers, tenant, program);
        let mut run = lockstep.run;
        if let Err(error) = result {
            let steps = &program.steps[..lockstep.number];
            let logs = servers.each_ref().map(Servers::last_logs);
            let difference = Difference::of_failure(steps, &error, logs);
            run.differences.push(difference.clone());
            run.divergence = Some(Divergence { cause: UNEXPLAINED, difference });
        } else if TENANTS.contains(&(tenant + 1)) {
            self.running = Some((servers, tenant + 1));
        }
        Ok(run)
    }
}

/// A run that is under way.
struct Lockstep {
    mode: Mode,
    immediate: bool,
    pace: Pace,
    /// The number of the program's current step, from 1.
    number: usize,
    /// The steps so far, including those of repairs.
    earlier: Vec<Step>,
    /// What the left side showed after each of the `earlier` steps.
    history: Vec<Value>,
    run: Run,
}

impl Lockstep {
    fn program(
        &mut self,
        servers: &mut [Servers; 2],
        tenant: usize,
        program: &Program,
    ) -> io::Result<()> {
        let normaliser = || Normaliser::new(self.mode, self.immediate, tenant);
        let [left, right] =
            servers.each_mut().map(|it| Session::open(it, tenant, normaliser(), program));
        let mut sessions = [left?, right?];
        let mut verdict = Verdict::default();
        for step in &program.steps {
            self.number += 1;
            verdict = self.compare(&mut sessions, step, &verdict)?;
            self.run.observations.extend(self.history.last().cloned());
            verdict = self.repair(&mut sessions, verdict)?;
            if verdict.divergence.is_some() {
                self.run.divergence = verdict.divergence;
                break;
            }
        }
        sessions.into_iter().try_for_each(Session::close)
    }

    /// Takes a step on both sides, and records how they differ.
    fn compare(
        &mut self,
        sessions: &mut [Session; 2],
        step: &Step,
        previous: &Verdict,
    ) -> io::Result<Verdict> {
        let first_reads = self.take(sessions, step)?;
        // Reading every replica changes leaders, so only its result is compared.
        let mut verdict = self.settle(sessions, step, previous, |session| match step.action {
            Action::ReadAll => Ok(session.received().clone()),
            _ => session.observe(),
        })?;
        self.run.deliberate.extend(verdict.explained.iter().map(|(_, entry)| entry.sentence));
        self.run.differences.extend(verdict.difference.take());

        if let Some(first) = first_reads
            && verdict.divergence.is_none()
        {
            let settled = [sessions[0].read_as_client()?, sessions[1].read_as_client()?];
            let stale = StaleReads::new(step, &first, &settled);
            self.run.differences.extend(stale.difference(self.mode, self.number));
            self.run.stale_reads.push(stale);
        }
        Ok(verdict)
    }

    /// Carries out the repair that a verdict asks for, and returns the verdict that holds afterwards.
    fn repair(&mut self, sessions: &mut [Session; 2], verdict: Verdict) -> io::Result<Verdict> {
        match &verdict.repair {
            None => Ok(verdict),
            Some(Repair::Reread(consumer)) => {
                self.compare(sessions, &Step::api("CONSUMER.INFO", consumer), &verdict)
            }
            Some(Repair::Recreate { consumer, creation }) => {
                let deletion = Step::api("CONSUMER.DELETE", consumer);
                self.take(sessions, &deletion)?;
                let deleted = self.settle(sessions, &deletion, &verdict, |session| {
                    // Ignore the messages: the deletion ends the waiting pull requests, and the
                    // sides may have different ones.
                    let mut observation = session.observe()?;
                    observation["messages"].take();
                    Ok(observation)
                })?;
                if deleted.divergence.is_some() {
                    return Ok(verdict);
                }

                sessions.iter_mut().for_each(|session| session.forget(consumer));
                self.run.recreations.extend(verdict.divergence.as_ref().map(|it| it.cause));
                self.compare(sessions, creation, &deleted)
            }
        }
    }

    /// Takes a step on both sides. Returns their immediate reads, if there are any.
    fn take(&self, sessions: &mut [Session; 2], step: &Step) -> io::Result<Option<[Value; 2]>> {
        if self.immediate && step.is_complete_at_reply() {
            // Run one side after the other. Otherwise the faster side could finish the step's
            // effects while the test waits for the slower side's reply, which would hide a stale
            // read.
            let mut reads = Vec::new();
            for session in sessions {
                session.begin(step)?;
                if session.await_reply(step, Instant::now(), self.pace)? {
                    reads.push(session.read_as_client()?);
                }
            }
            return Ok(reads.try_into().ok());
        }

        sessions.iter_mut().try_for_each(|session| session.begin(step))?;
        let start = Instant::now();
        for session in sessions {
            session.await_reply(step, start, self.pace)?;
        }
        Ok(None)
    }

    /// Polls both sides until they agree, or more time cannot help.
    fn settle(
        &mut self,
        sessions: &mut [Session; 2],
        step: &Step,
        previous: &Verdict,
        observe: impl Fn(&mut Session) -> io::Result<Value>,
    ) -> io::Result<Verdict> {
        sleep(self.pace.rest + Duration::from_millis(step.wait_ms));
        let start = Instant::now();
        loop {
            // The last poll starts after the timeout has expired, however long a poll takes.
            let waited = start.elapsed();
            let left = observe(&mut sessions[0])?;
            let right = observe(&mut sessions[1])?;
            let context = Context {
                mode: self.mode,
                earlier: &self.earlier,
                history: &self.history,
                step,
                number: self.number,
                left: &left,
                right: &right,
            };
            let verdict = comparison::judge(&context, previous);

            if verdict.is_final || waited >= self.pace.patience {
                self.earlier.push(step.clone());
                self.history.push(left);
                return Ok(verdict);
            }
            sleep((2 * start.elapsed()).min(self.pace.patience - waited));
        }
    }
}

/// Repeats an attempt until it has a result, for up to a minute.
fn poll<T>(what: &str, mut attempt: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(60) {
        if let Some(result) = attempt()? {
            return Ok(result);
        }
        sleep(Duration::from_millis(5) + start.elapsed() / 8);
    }
    Err(io::Error::other(format!("waited in vain for {what}")))
}
