//! The requests and responses between a server and an authorization service.

use super::EncodeError;
use super::check::Issues;
use super::{Base, ClaimsKind, DecodeError, encode_as};
use crate::format::is_default;
use crate::nkey::{self, KeyType};
use nkeys::KeyPair;
use parser::compat::json_read::Object;
use serde::Serialize;

/// The server that sends an authorization request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerId {
    /// The server's name.
    pub name: String,
    /// Where the server listens.
    pub host: String,
    /// The server's public key.
    pub id: String,
    /// The server's version.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The server's cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The server's tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The key to seal the answer with.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub xkey: String,
}

/// The connection that an authorization request is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ClientInformation {
    /// The client's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// The connection's id.
    #[serde(skip_serializing_if = "is_default")]
    pub id: u64,
    /// The user that the client claims to be.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Name of the application.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The tags of the client's user.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The name of the client's user.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name_tag: String,
    /// `Client` or `Leafnode`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// `nats`, `websocket` or `mqtt`.
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub client_type: String,
    /// The MQTT client id.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mqtt_id: String,
    /// The nonce that the client signed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nonce: String,
}

/// The options of the client's CONNECT.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ConnectInformation {
    /// The user JWT.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub jwt: String,
    /// A public key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nkey: String,
    /// The signature of the nonce.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sig: String,
    /// The authentication token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_token: String,
    /// A user's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// A password.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pass: String,
    /// Name of the application.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Language of the library.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lang: String,
    /// Version of the library.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Version of the protocol.
    pub protocol: i64,
}

/// The TLS state of the client's connection. Certificates are in PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TlsInformation {
    /// Version of TLS.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Cipher suite.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cipher: String,
    /// Certificates that were not verified.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub certs: Vec<String>,
    /// The verified certificate chains, each with the client's own certificate first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub verified_chains: Vec<Vec<String>>,
}

/// The request of an auth callout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AuthorizationRequest {
    /// The claims that all tokens have.
    #[serde(skip)]
    pub base: Base,
    /// The server.
    pub server_id: ServerId,
    /// The key under which the user is to be known.
    pub user_nkey: String,
    /// The connection.
    pub client_info: ClientInformation,
    /// The options of the client's CONNECT.
    pub connect_opts: ConnectInformation,
    /// The TLS state of the connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_tls: Option<TlsInformation>,
}

impl AuthorizationRequest {
    /// Reads only the fields that an authorization service needs for its response.
    pub(super) fn read(claims: &Object<'_>) -> Result<AuthorizationRequest, DecodeError> {
        let nats = claims.object("nats")?;
        let server = nats.object("server_id")?;
        let connect = nats.object("connect_opts")?;
        let client = nats.object("client_info")?;
        Ok(AuthorizationRequest {
            base: Base::read(claims)?,
            server_id: ServerId {
                name: server.text("name")?,
                host: server.text("host")?,
                id: server.text("id")?,
                version: server.text("version")?,
                cluster: server.text("cluster")?,
                tags: server.texts("tags")?.unwrap_or_default(),
                xkey: server.text("xkey")?,
            },
            user_nkey: nats.text("user_nkey")?,
            client_info: ClientInformation {
                host: client.text("host")?,
                id: u64::try_from(client.integer("id")?).unwrap_or_default(),
                user: client.text("user")?,
                name: client.text("name")?,
                tags: client.texts("tags")?.unwrap_or_default(),
                name_tag: client.text("name_tag")?,
                kind: client.text("kind")?,
                client_type: client.text("type")?,
                mqtt_id: client.text("mqtt_id")?,
                nonce: client.text("nonce")?,
            },
            connect_opts: ConnectInformation {
                jwt: connect.text("jwt")?,
                nkey: connect.text("nkey")?,
                sig: connect.text("sig")?,
                auth_token: connect.text("auth_token")?,
                user: connect.text("user")?,
                pass: connect.text("pass")?,
                name: connect.text("name")?,
                lang: connect.text("lang")?,
                version: connect.text("version")?,
                protocol: connect.integer("protocol")?,
            },
            client_tls: None,
        })
    }

    /// Signs the request in a server's name.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn encode(&self, key: &KeyPair, now: i64) -> Result<String, EncodeError> {
        encode_as(&self.base, self, ClaimsKind::AuthorizationRequest, key, now)
    }
}

/// The response to an auth callout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AuthorizationResponse {
    /// The claims that all tokens have.
    #[serde(skip)]
    pub base: Base,
    /// The user's token, if the user is admitted.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub jwt: String,
    /// The reason, if the user is refused.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The account, if one of its signing keys issued the reply.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer_account: String,
}

impl AuthorizationResponse {
    pub(super) fn read(claims: &Object<'_>) -> Result<AuthorizationResponse, DecodeError> {
        let nats = claims.object("nats")?;
        // The tags are not used, but must have the right type.
        nats.texts("tags")?;
        Ok(AuthorizationResponse {
            base: Base::read(claims)?,
            jwt: nats.text("jwt")?,
            error: nats.text("error")?,
            issuer_account: nats.text("issuer_account")?,
        })
    }

    /// Returns the validation issues of the response at `now` (seconds since the epoch).
    #[must_use]
    pub fn validate(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        if !nkey::is_public(KeyType::User, &self.base.subject) {
            issues.error("Subject must be a user public key");
        }
        if !nkey::is_public(KeyType::Server, &self.base.audience) {
            issues.error("Audience must be a server public key");
        }
        if self.error.is_empty() && self.jwt.is_empty() {
            issues.error("Error or Jwt is required");
        }
        if !self.error.is_empty() && !self.jwt.is_empty() {
            issues.error("Only Error or Jwt can be set");
        }
        if !self.issuer_account.is_empty()
            && !nkey::is_public(KeyType::Account, &self.issuer_account)
        {
            issues.error("issuer_account is not an account public key");
        }
        self.base.check_times(now, &mut issues);
        issues
    }

    /// Signs the reply.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn encode(&self, key: &KeyPair, now: i64) -> Result<String, EncodeError> {
        encode_as(&self.base, self, ClaimsKind::AuthorizationResponse, key, now)
    }
}
