//! Where an account's streams are looked for when a request for one is judged: the rules are the same on a
//! single server and in a cluster.

use super::{Assignments, JetStream};
use crate::api::requests::{ConsumerAction, CreateConsumerRequest};
use crate::api_error::{ApiError, ErrorKind};
use crate::api_level;
use crate::config::{ConsumerConfig, RetentionPolicy, StreamConfig};
use crate::consumers::config::{ConsumerLimits, admission, defaults, request, update, validate};

/// All streams and consumers of a cluster.
pub trait Catalogue {
    /// The stream of that name.
    fn stream(&self, account: &str, name: &str) -> Option<&StreamConfig>;

    /// All streams of an account.
    fn streams<'a>(&'a self, account: &'a str) -> Box<dyn Iterator<Item = &'a StreamConfig> + 'a>;

    /// The consumers of a stream, by name.
    fn consumers<'a>(
        &'a self,
        account: &'a str,
        stream: &'a str,
    ) -> Box<dyn Iterator<Item = (&'a str, &'a ConsumerConfig)> + 'a>;
}

/// Where streams are looked for.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    /// On the shards of this server, which has all there are.
    Server(&'a Assignments),
    /// On any server.
    Cluster(&'a dyn Catalogue),
}

/// What becomes of a request for a stream.
#[derive(Clone, Debug, PartialEq)]
pub enum Planned {
    /// It is to be made like this.
    New(StreamConfig),
    /// It is there, and is like this.
    There(StreamConfig),
}

/// What becomes of a request for a consumer.
#[derive(Clone, Debug, PartialEq)]
pub enum PlannedConsumer {
    /// It is to be made, or to be changed into this.
    Wanted(String, Box<ConsumerConfig>),
    /// It is there, and is like this.
    There(String),
}

/// A requested configuration with its defaults, which holds for itself. `current` is that of the consumer of
/// its name, `name` one for a consumer that has none.
///
/// # Errors
/// The first rule of spec 07b §B2 that it breaks.
pub(super) fn complete_consumer(
    config: &mut ConsumerConfig,
    current: Option<&ConsumerConfig>,
    stream: &StreamConfig,
    limits: &ConsumerLimits,
    name: &str,
    pedantic: bool,
) -> Result<(), ApiError> {
    request::prepare_sourcing(config, stream, name);
    if let Some(current) = current {
        request::keep_unchangeable(config, current);
    }
    let level = config.required_api_level();
    api_level::set_required(&mut config.metadata, level);
    defaults::apply(config, stream, limits, pedantic)?;
    validate::check(config, stream, limits, false)
}

/// Whether a consumer that is there need not be changed.
///
/// # Errors
/// When it would have to be, and only a new one was asked for.
pub(super) fn is_wanted_as_it_is(
    config: &mut ConsumerConfig,
    current: &ConsumerConfig,
    action: ConsumerAction,
) -> Result<bool, ApiError> {
    if config.name.is_empty() {
        config.name.clone_from(&current.name);
    }
    let same = update::is_same(&mut config.clone(), current);
    if action == ConsumerAction::Create && !same {
        return Err(ErrorKind::ConsumerAlreadyExists.into());
    }
    Ok(same)
}

impl JetStream {
    /// What is to become of a request for a consumer of a cluster's stream (spec 07b §B2).
    ///
    /// # Errors
    /// What speaks against it, in the reference's order.
    pub fn plan_consumer(
        &mut self,
        catalogue: &dyn Catalogue,
        account: &str,
        asked: CreateConsumerRequest,
    ) -> Result<PlannedConsumer, ApiError> {
        let CreateConsumerRequest { stream_name, mut config, action, pedantic } = asked;
        let stream = catalogue.stream(account, &stream_name).ok_or(ErrorKind::StreamNotFound)?;
        let limits = self.consumer_limits(account, stream.num_replicas);
        let new_name = admission::generated_name(self.random.next());
        let others: Vec<_> = catalogue.consumers(account, &stream_name).collect();
        let others = others.iter().copied();
        let given = config.given_name().to_owned();
        let current = others.clone().find(|(name, _)| !given.is_empty() && *name == given);
        let current = current.map(|(_, config)| config);
        complete_consumer(&mut config, current, stream, &limits, &new_name, pedantic)?;
        if let Some(current) = current {
            // An update gives a consumer from before API levels its level.
            let gets_level = action != ConsumerAction::Create
                && current.metadata.get(api_level::REQUIRED_LEVEL).is_none();
            if is_wanted_as_it_is(&mut config, current, action)? && !gets_level {
                return Ok(PlannedConsumer::There(given));
            }
            if stream.retention == RetentionPolicy::WorkQueue {
                admission::check_partition(&config, others)?;
            }
            // Whether somebody listens where it delivers is not known here.
            update::check(current, &config, false)?;
            return Ok(PlannedConsumer::Wanted(given, Box::new(config)));
        }
        if action == ConsumerAction::Update {
            return Err(ErrorKind::ConsumerDoesNotExist.into());
        }
        admission::check_new(&config, stream, &limits, others)?;
        let name = match config.given_name() {
            "" => admission::generated_name(self.random.next()),
            given => given.to_owned(),
        };
        if config.name.is_empty() {
            config.name.clone_from(&name);
        }
        Ok(PlannedConsumer::Wanted(name, Box::new(config)))
    }
}
