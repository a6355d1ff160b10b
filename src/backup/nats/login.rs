//! Connecting and logging in. The files are read for each connection, so they can be renewed.

use super::connection::{Connection, READ_TIMEOUT, not_nats};
use crate::arguments::ServerArguments;
use crate::error::{Error, Result};
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::{ClientConnection, StreamOwned};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::tls::TlsOptions;
use nats_base::config::url::Url;
use nats_base::credentials::credentials;
use serde_json::{Value, json};
use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// If connecting to a server takes longer than this, the next URL is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection on which the client is logged in, and the server's `INFO`.
pub(super) type LoggedIn = (Connection, Value);

/// Connects to the first server that accepts the login, beginning with URL number `start`.
pub(super) fn connect(
    options: &ServerArguments,
    start: usize,
    timeout: Duration,
) -> Result<LoggedIn> {
    if options.server.is_none() && crate::variable("NATS_CONTEXT").is_some() {
        return Err(Error::Refused("NATS_CONTEXT is not supported: use --server".into()));
    }
    let urls = options.server.as_deref().unwrap_or("127.0.0.1").split(',').map(parse_url);
    let mut urls = urls.collect::<Result<Vec<Url>>>()?;
    let first = start % urls.len();
    urls.rotate_left(first);

    let mut failures = Vec::new();
    let mut is_transient = false;
    for url in &urls {
        match connect_to(url, options, timeout) {
            Ok(logged_in) => return Ok(logged_in),
            Err(error) => {
                is_transient |= matches!(error, Error::Unavailable(_));
                failures.push(format!("{}: {error}", url.host));
            }
        }
    }
    let text = format!("cannot connect to {}", failures.join("; "));
    Err(if is_transient { Error::Unavailable(text) } else { Error::Refused(text) })
}

/// Logs in to a server in this process.
pub(super) fn connect_in_process(
    socket: io::Result<UnixStream>,
    timeout: Duration,
) -> Result<LoggedIn> {
    let socket = socket.map_err(unavailable)?;
    socket.set_read_timeout(Some(READ_TIMEOUT)).map_err(unavailable)?;
    let mut connection = Connection::new(Box::new(socket));
    let deadline = Instant::now() + timeout;
    let info = read_info(&mut connection, deadline)?;
    log_in(connection, info, json!({}), deadline)
}

/// The errors do not quote the URL, which may have a password.
fn parse_url(text: &str) -> Result<Url> {
    let scheme = if text.contains("://") { "" } else { "nats://" };
    let url = Url::parse(&format!("{scheme}{}", text.trim())).ok().filter(|url| {
        let is_plain = url.path.len() <= 1 && url.query.is_none() && url.fragment.is_empty();
        is_plain && matches!(url.scheme.as_str(), "nats" | "tls")
    });
    let advice =
        "write each server like nats://HOST:PORT or tls://HOST:PORT, and escape a password in it";
    let mut url = url.ok_or_else(|| Error::Refused(advice.into()))?;
    url.set_default_port(4222);
    Ok(url)
}

fn connect_to(url: &Url, options: &ServerArguments, timeout: Duration) -> Result<LoggedIn> {
    let wait = timeout.min(CONNECT_TIMEOUT);
    let mut socket = Err(io::Error::other("the host has no address"));
    for address in
        nats_base::lookup::lookup(&url.host).map_err(|error| unavailable(error.into()))?
    {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&address, wait));
    }
    let socket = socket.map_err(unavailable)?;
    socket.set_nodelay(true).map_err(unavailable)?;
    socket.set_write_timeout(Some(timeout)).map_err(unavailable)?;
    socket.set_read_timeout(Some(READ_TIMEOUT)).map_err(unavailable)?;

    let deadline = Instant::now() + wait;
    let (connection, info) = if options.tlsfirst {
        let mut connection = start_tls(socket, url, options, deadline)?;
        let info = read_info(&mut connection, deadline)?;
        (connection, info)
    } else {
        let mut plain = Connection::new(Box::new(socket.try_clone().map_err(unavailable)?));
        let info = read_info(&mut plain, deadline)?;
        let wants_tls = url.scheme == "tls" || options.tlsca.is_some() || options.tlscert.is_some();
        if info["tls_required"] == true || (wants_tls && info["tls_available"] == true) {
            (start_tls(socket, url, options, deadline)?, info)
        } else if wants_tls {
            return Err(Error::Refused("the server does not offer TLS".into()));
        } else {
            (plain, info)
        }
    };
    let login = login(url, options, info["nonce"].as_str().unwrap_or_default())?;
    log_in(connection, info, login, deadline)
}

fn start_tls(
    mut socket: TcpStream,
    url: &Url,
    options: &ServerArguments,
    deadline: Instant,
) -> Result<Connection> {
    let mut tls = TlsOptions {
        cert_file: options.tlscert.clone().unwrap_or_default(),
        key_file: options.tlskey.clone().unwrap_or_default(),
        ca_file: options.tlsca.clone().unwrap_or_default(),
        ..TlsOptions::default()
    };
    tls.read_files(&ProcessEnvironment).map_err(|error| Error::Refused(error.to_string()))?;
    let config = nats_base::tls::client::config(Some(&tls))
        .map_err(|error| Error::Refused(error.to_string()))?;
    let failed = |error: &dyn std::fmt::Display| Error::Refused(format!("TLS: {error}"));
    let name = ServerName::try_from(url.hostname().to_owned()).map_err(|it| failed(&it))?;
    let mut session = ClientConnection::new(config, name).map_err(|it| failed(&it))?;

    while session.is_handshaking() {
        match session.complete_io(&mut socket) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(failed(&error)),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                return Err(unavailable(error));
            }
            _ if Instant::now() > deadline => {
                return Err(unavailable(io::ErrorKind::TimedOut.into()));
            }
            _ => {}
        }
    }
    Ok(Connection::new(Box::new(StreamOwned::new(session, socket))))
}

fn read_info(connection: &mut Connection, deadline: Instant) -> Result<Value> {
    let line = connection.next_line(deadline)?;
    line.strip_prefix("INFO ").and_then(|json| serde_json::from_str(json).ok()).ok_or_else(not_nats)
}

/// Returns the fields of `CONNECT` that identify the user.
fn login(url: &Url, options: &ServerArguments, nonce: &str) -> Result<Value> {
    let mut login = json!({});
    let (user, password) = match &url.user {
        Some(user) => (Some(user.name.as_str()), user.password.as_ref().map(|it| it.expose())),
        None => (options.user.as_deref(), None),
    };
    match (user, password.or(options.password.as_deref())) {
        (Some(user), Some(password)) => login = json!({"user": user, "pass": password}),
        (Some(token), None) => login["auth_token"] = token.into(),
        (None, _) => {}
    }
    if let Some(token) = &options.token {
        login["auth_token"] = token.as_str().into();
    }

    // The errors do not quote the path, because a user can easily pass a seed by mistake instead of
    // the seed's file.
    let read = |path: &String, option: &str| {
        let content = nats_base::files::read_text(path);
        content
            .map_err(|error| Error::Refused(format!("cannot read the file of {option}: {error}")))
    };
    let (mut jwt, mut seed) = (options.jwt.clone(), options.seed.clone());
    if let Some(path) = &options.nkey {
        let content = read(path, "--nkey")?;
        let found = nats_base::files::trimmed_lines(&content).find(|line| line.starts_with("SU"));
        seed = Some(found.unwrap_or_default().to_owned());
    }
    if let Some(path) = &options.creds {
        let content = read(path, "--creds")?;
        let invalid = || Error::Refused("the file of --creds lacks a JWT or a seed".into());
        let found = credentials(&content).ok_or_else(invalid)?;
        (jwt, seed) = (Some(found.0.to_owned()), Some(found.1.to_owned()));
    }

    if let Some(seed) = seed {
        let invalid = |_| Error::Refused("the user's seed is invalid".into());
        let key = nkeys::KeyPair::from_seed(&seed).map_err(invalid)?;
        let signature = key.sign(nonce.as_bytes()).map_err(invalid)?;
        login["sig"] = data_encoding::BASE64URL_NOPAD.encode(&signature).into();
        if jwt.is_none() {
            login["nkey"] = key.public_key().into();
        }
    }
    if let Some(jwt) = jwt {
        login["jwt"] = jwt.into();
    }
    Ok(login)
}

fn log_in(
    mut connection: Connection,
    info: Value,
    mut login: Value,
    deadline: Instant,
) -> Result<LoggedIn> {
    login["name"] = "nats-server backup".into();
    login["lang"] = "rust".into();
    login["version"] = nats_base::info::OWN_VERSION.into();
    login["verbose"] = false.into();
    login["headers"] = true.into();
    login["no_responders"] = true.into();
    connection.send(format!("CONNECT {login}\r\nPING\r\n").as_bytes())?;
    while connection.next_line(deadline)? != "PONG" {}
    Ok((connection, info))
}

fn unavailable(error: io::Error) -> Error {
    Error::Unavailable(error.to_string())
}
