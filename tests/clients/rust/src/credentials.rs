//! Valid and invalid credentials of each kind. The key material and the servers' configurations are
//! in the directory that `NATS_CHECK_MATERIAL` names.

use crate::scenarios::{Outcome, connect_with, refused, round_trip};
use crate::server::{Failure, STEP, Server};
use async_nats::{ConnectErrorKind, ConnectOptions};
use std::path::PathBuf;

fn at(name: &str) -> Result<PathBuf, Failure> {
    Ok(PathBuf::from(std::env::var("NATS_CHECK_MATERIAL")?).join(name))
}

async fn start(configuration: &str) -> Result<Server, Failure> {
    let path = at(configuration)?;
    Server::start(&["-c", path.to_str().ok_or("a path that is no text")?]).await
}

fn password(user: &str, password: &str) -> ConnectOptions {
    ConnectOptions::with_user_and_password(user.into(), password.into())
}

pub async fn bcrypt_password(_: &Server) -> Outcome {
    let server = start("bcrypt.conf").await?;
    round_trip(connect_with(&server, password("tomas", "walnut")).await?).await?;
    refused(&server, password("tomas", "wrong")).await?;
    refused(&server, ConnectOptions::new()).await
}

fn seed(name: &str) -> Result<ConnectOptions, Failure> {
    Ok(ConnectOptions::with_nkey(std::fs::read_to_string(at(name)?)?))
}

pub async fn nkey(_: &Server) -> Outcome {
    let server = start("nkey.conf").await?;
    round_trip(connect_with(&server, seed("nkey.seed")?).await?).await?;
    refused(&server, seed("other.seed")?).await?;
    refused(&server, ConnectOptions::new()).await
}

pub async fn operator_credentials(_: &Server) -> Outcome {
    let server = start("operator.conf").await?;
    let user = ConnectOptions::with_credentials_file(at("user.creds")?).await?;
    round_trip(connect_with(&server, user).await?).await?;
    for wrong in ["stranger.creds", "revoked.creds", "expired.creds"] {
        refused(&server, ConnectOptions::with_credentials_file(at(wrong)?).await?).await?;
    }
    refused(&server, ConnectOptions::new()).await
}

pub async fn no_auth_user(_: &Server) -> Outcome {
    let server = start("no_auth_user.conf").await?;
    round_trip(connect_with(&server, ConnectOptions::new()).await?).await?;
    round_trip(connect_with(&server, password("somebody", "walnut")).await?).await?;
    refused(&server, password("somebody", "wrong")).await
}

/// A client that trusts an authority, and has a certificate if one is named.
fn trusting(ca: &str, certificate: Option<&str>) -> Result<ConnectOptions, Failure> {
    let options = ConnectOptions::new().require_tls(true).add_root_certificates(at(ca)?);
    Ok(match certificate {
        Some(name) => options.add_client_certificate(
            at(&format!("{name}-cert.pem"))?,
            at(&format!("{name}-key.pem"))?,
        ),
        None => options,
    })
}

async fn handshake_fails(server: &Server, options: ConnectOptions) -> Outcome {
    match options.connection_timeout(STEP).connect(server.url()).await {
        // In TLS 1.3, the client completes its handshake before it learns why it is refused.
        Err(e) if matches!(e.kind(), ConnectErrorKind::Tls | ConnectErrorKind::Io) => Ok(()),
        other => Err(format!("expected a refusal: {:?}", other.map(|_| ())).into()),
    }
}

async fn tls(configuration: &str, finish: fn(ConnectOptions) -> ConnectOptions) -> Outcome {
    let server = start(configuration).await?;
    let client = finish(trusting("ca.pem", Some("client"))?);
    round_trip(connect_with(&server, client).await?).await?;
    handshake_fails(&server, finish(trusting("ca.pem", Some("stranger"))?)).await?;
    handshake_fails(&server, finish(trusting("ca.pem", None)?)).await?;
    handshake_fails(&server, finish(trusting("other-ca.pem", Some("client"))?)).await
}

pub async fn tls_client_certificate(_: &Server) -> Outcome {
    tls("tls.conf", |options| options).await
}

pub async fn tls_handshake_first(_: &Server) -> Outcome {
    tls("tls_first.conf", ConnectOptions::tls_first).await
}

pub async fn tls_verify_and_map(_: &Server) -> Outcome {
    let server = start("tls_map.conf").await?;
    round_trip(connect_with(&server, trusting("ca.pem", Some("client"))?).await?).await?;
    refused(&server, trusting("ca.pem", Some("nobody"))?).await
}
