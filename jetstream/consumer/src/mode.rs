//! The two ways in which messages reach clients.

use super::ConsumerEffect;
use super::outbox::Outbox;
use super::pull_state::PullState;
use super::push_state::PushState;
use jetstream_api::config::ConsumerConfig;
use jetstream_api::consumer::subjects::next_subscription;
use jetstream_util::time::Instant;

/// The state that is specific to a push consumer or to a pull consumer.
pub(super) enum Mode {
    Push(PushState),
    Pull(PullState),
}

impl Mode {
    pub(super) fn new(config: &ConsumerConfig, now: Instant) -> Mode {
        if config.is_push() {
            Mode::Push(PushState::new(config))
        } else {
            Mode::Pull(PullState::new(config, now))
        }
    }

    pub(super) fn push(&self) -> Option<&PushState> {
        match self {
            Mode::Push(push) => Some(push),
            Mode::Pull(_) => None,
        }
    }

    pub(super) fn push_mut(&mut self) -> Option<&mut PushState> {
        match self {
            Mode::Push(push) => Some(push),
            Mode::Pull(_) => None,
        }
    }

    pub(super) fn pull(&self) -> Option<&PullState> {
        match self {
            Mode::Pull(pull) => Some(pull),
            Mode::Push(_) => None,
        }
    }

    pub(super) fn pull_mut(&mut self) -> Option<&mut PullState> {
        match self {
            Mode::Pull(pull) => Some(pull),
            Mode::Push(_) => None,
        }
    }

    /// The deliver subject, or the reply subject of the pull request that is served next.
    pub(super) fn next_receiver(&self) -> Option<&[u8]> {
        match self {
            Mode::Push(push) => Some(push.subject()),
            Mode::Pull(pull) => pull.waiting().front().map(|request| &request.reply[..]),
        }
    }

    /// Reports that the account's working memory is full. The report names the subject of the
    /// consumer's requests or deliveries.
    pub(super) fn report_lack_of_memory(&self, outbox: &mut Outbox) {
        let names = outbox.names();
        let subject = match self {
            Mode::Pull(_) => next_subscription(names.stream(), names.consumer()).into(),
            Mode::Push(push) => push.subject().clone(),
        };
        outbox.push(ConsumerEffect::OutOfMemory(subject));
    }
}
