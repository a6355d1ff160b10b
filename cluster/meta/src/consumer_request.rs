//! The requests that a Go server of version 2.15.3 sends to the meta leader:
//! `$SYS.JSC.CONSUMER.ASSIGNMENT.CREATE` for each consumer of a backup that it has restored, and
//! `…DELETE` for an inactive consumer. Earlier versions, and this server, forward proposals
//! instead.

use super::DecodeError;
use super::assignment::{ConsumerAssignment, ProposedConfig, Requester};
use super::convergence::Asset;
use super::group::Group;
use super::json::{Fields, UnknownFields};
use super::op::decompress;
use jetstream_api::config::ConsumerConfig;
use jetstream_util::time::DateTime;

/// The first byte of a payload. It says whether the JSON that follows is uncompressed or an S2
/// stream.
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;

/// A request to assign or remove a consumer.
#[derive(Debug)]
pub struct ConsumerRequest {
    /// The consumer.
    pub asset: Asset,
    /// The consumer's creation time, which distinguishes it from a later consumer of the same name.
    pub created: DateTime,
    config: Option<Box<[u8]>>,
    state: Option<Box<[u8]>>,
}

impl ConsumerRequest {
    /// Decodes a payload. Unknown fields are ignored.
    ///
    /// # Errors
    /// The payload is not a JSON object, a field has the wrong type, or it names no consumer.
    pub fn decode(payload: &[u8]) -> Result<ConsumerRequest, DecodeError> {
        let json = match payload.split_first() {
            Some((&COMPRESSED, rest)) => decompress(rest)?,
            Some((&PLAIN, rest)) => rest.to_vec(),
            _ => payload.to_vec(),
        };
        let mut fields = Fields::of(&json)?;
        let name: String = fields.take("consumer")?;
        if name.is_empty() {
            return Err(DecodeError("consumer is missing".to_owned()));
        }
        let account = fields.take("account")?;
        let stream = fields.take("stream")?;
        Ok(ConsumerRequest {
            asset: Asset { account, stream, consumer: Some(name) },
            created: fields.time("created")?,
            config: fields.raw("config").map(Into::into),
            state: fields.raw("state").map(Into::into),
        })
    }

    /// Returns the requested assignment, with the group that `place` chooses for the consumer's
    /// configuration.
    ///
    /// # Errors
    /// The request has no configuration, or `place` fails.
    pub fn into_assignment(
        self,
        place: impl FnOnce(&ConsumerConfig) -> Result<Group, String>,
    ) -> Result<ConsumerAssignment, String> {
        let consumer = ProposedConfig::decode(&self.config.ok_or("config is missing")?);
        Ok(ConsumerAssignment {
            client: Requester { account: self.asset.account, ..Requester::default() },
            created: self.created,
            name: self.asset.consumer.unwrap_or_default(),
            stream: self.asset.stream,
            group: place(&consumer.config)?,
            consumer,
            subject: String::new(),
            reply: String::new(),
            state: self.state.map(Into::into),
            unknown: UnknownFields::default(),
        })
    }
}
