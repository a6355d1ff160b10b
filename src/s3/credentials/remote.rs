//! Temporary credentials from a service: for a web identity, a container or an EC2 instance.

use super::{Clients, Issued, credentials};
use crate::{RequestError, SetupError, Variables, endpoint, xml};
use nats_base::files;
use nats_base::http::client::{Client, Request};
use serde::Deserialize;
use std::net::IpAddr;
use std::time::Duration;
use url::{Host, Url, form_urlencoded};

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REPLY_BYTES: usize = 64 << 10;
const ECS_AGENT: &str = "169.254.170.2";
/// The addresses other than loopback that may serve a container over plain HTTP: those of ECS and
/// of EKS Pod Identity.
const AGENTS: [&str; 3] = [ECS_AGENT, "169.254.170.23", "fd00:ec2::23"];
const INSTANCE_SERVICE: &str = "http://169.254.169.254";

#[derive(Debug, PartialEq)]
pub(super) enum Remote {
    WebIdentity { url: String, role: String, session: String, token_file: String },
    Container { url: String, token_file: Option<String>, token: Option<String> },
    Instance { url: String },
}

impl Remote {
    pub(super) fn find(variable: Variables<'_>) -> Result<Option<Remote>, SetupError> {
        if let Some(token_file) = variable("AWS_WEB_IDENTITY_TOKEN_FILE") {
            let missing = SetupError::Variable("AWS_WEB_IDENTITY_TOKEN_FILE needs AWS_ROLE_ARN");
            let role = variable("AWS_ROLE_ARN").ok_or(missing)?;
            let session = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "nats-server".into());
            return Ok(Some(Remote::WebIdentity {
                url: endpoint::sts(variable)?,
                role,
                session,
                token_file,
            }));
        }

        let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let relative = relative.map(|path| format!("http://{ECS_AGENT}{path}"));
        if let Some(url) = relative.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
            let text = "the URI of container credentials needs https, loopback, or the address of the ECS or EKS agent";
            let url = Url::parse(&url).ok().filter(may_serve_container);
            return Ok(Some(Remote::Container {
                url: url.ok_or(SetupError::Variable(text))?.into(),
                token_file: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
                token: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
            }));
        }

        // Unlike the AWS tools, ask the instance only on request. Otherwise a forgotten key would
        // silently select the machine's role, or wait for an address that only a cloud has.
        if !variable("AWS_EC2_METADATA_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("false"))
        {
            return Ok(None);
        }
        let url = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        let url = url.as_deref().unwrap_or(INSTANCE_SERVICE).trim_end_matches('/').to_owned();
        Ok(Some(Remote::Instance { url }))
    }

    pub(super) fn needs_tls(&self) -> bool {
        let (Remote::WebIdentity { url, .. }
        | Remote::Container { url, .. }
        | Remote::Instance { url }) = self;
        Url::parse(url).is_ok_and(|url| url.scheme() == "https")
    }

    /// Token files are read each time, because their owners replace them.
    pub(super) fn fetch(&self, clients: &Clients) -> Result<Issued, RequestError> {
        let (name, issued) = match self {
            Remote::WebIdentity { url, role, session, token_file } => {
                let form = form_urlencoded::Serializer::new(String::new())
                    .append_pair("Action", "AssumeRoleWithWebIdentity")
                    .append_pair("Version", "2011-06-15")
                    .append_pair("RoleArn", role)
                    .append_pair("RoleSessionName", session)
                    .append_pair("WebIdentityToken", &read_token(token_file)?)
                    .finish();
                ("the token service", assume_role(&clients.public, url, &form))
            }
            Remote::Container { url, token_file, token } => {
                let token = token_file.as_deref().map(read_token).transpose()?.or(token.clone());
                let header = token.as_deref().map(|token| ("Authorization", token));
                let reply =
                    send(&clients.direct, Request { headers: header.as_slice(), ..get(url) });
                ("the container's agent", reply.and_then(|json| from_json(&json)))
            }
            Remote::Instance { url } => {
                ("the instance's metadata service", of_instance(&clients.direct, url))
            }
        };
        issued.map_err(|error| RequestError::Credentials(name, Box::new(error)))
    }
}

fn may_serve_container(url: &Url) -> bool {
    let is_allowed = |ip: IpAddr| ip.is_loopback() || AGENTS.iter().any(|it| it.parse() == Ok(ip));
    match (url.scheme(), url.host()) {
        ("https", _) | ("http", Some(Host::Domain("localhost"))) => true,
        ("http", Some(Host::Ipv4(ip))) => is_allowed(ip.into()),
        ("http", Some(Host::Ipv6(ip))) => is_allowed(ip.into()),
        _ => false,
    }
}

fn read_token(path: &str) -> Result<String, SetupError> {
    let text =
        files::read_text(path).map_err(|it| SetupError::File(path.into(), it.to_string()))?;
    Ok(text.trim().to_owned())
}

fn assume_role(client: &Client, url: &str, form: &str) -> Result<Issued, RequestError> {
    let headers = &[("Content-Type", "application/x-www-form-urlencoded")];
    let reply =
        send(client, Request { method: "POST", headers, body: form.as_bytes(), ..get(url) })?;
    let document = xml::parse(reply.as_bytes()).ok_or_else(no_keys)?;
    let field = |name| xml::first_text(&document, name).map(|text| text.trim().to_owned());
    issued(Keys {
        access_key_id: field("AccessKeyId").ok_or_else(no_keys)?,
        secret_access_key: field("SecretAccessKey").ok_or_else(no_keys)?,
        token: field("SessionToken"),
        expiration: field("Expiration"),
    })
}

/// Uses version 2 of the service: a session token, the role's name, and then its keys.
fn of_instance(client: &Client, url: &str) -> Result<Issued, RequestError> {
    let headers = &[("X-aws-ec2-metadata-token-ttl-seconds", "60")];
    let session = format!("{url}/latest/api/token");
    let token = send(client, Request { method: "PUT", headers, ..get(&session) })?;

    let headers = &[("X-aws-ec2-metadata-token", token.trim())];
    let roles = format!("{url}/latest/meta-data/iam/security-credentials/");
    let names = send(client, Request { headers, ..get(&roles) })?;
    let role = format!("{roles}{}", names.split_whitespace().next().ok_or_else(no_keys)?);
    from_json(&send(client, Request { headers, ..get(&role) })?)
}

fn get(url: &str) -> Request<'_> {
    Request::get(url, TIMEOUT, MAX_REPLY_BYTES)
}

/// Follows no redirect, which would take the request's token elsewhere.
fn send(client: &Client, request: Request<'_>) -> Result<String, RequestError> {
    let response = client.send_once(&request)?;
    if response.status != 200 {
        return Err(RequestError::refusal(&response, ""));
    }
    String::from_utf8(response.body).map_err(|_| no_keys())
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Keys {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    expiration: Option<String>,
}

fn from_json(json: &str) -> Result<Issued, RequestError> {
    // The parser's error could quote a secret.
    issued(serde_json::from_str(json).map_err(|_| no_keys())?)
}

fn issued(keys: Keys) -> Result<Issued, RequestError> {
    let expires = keys.expiration.map(|text| text.parse()).transpose().map_err(|_| no_keys())?;
    Ok(Issued {
        credentials: credentials(keys.access_key_id, keys.secret_access_key, keys.token),
        expires,
    })
}

fn no_keys() -> RequestError {
    RequestError::Unusable("the reply has no valid keys".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::variables;

    /// Only reads the settings, and sends nothing.
    #[test]
    fn the_token_of_a_container_goes_only_to_a_local_agent_or_over_https() {
        let find = |name, value| match Remote::find(&variables(&[(name, value)])) {
            Ok(Some(Remote::Container { url, .. })) => Some(url),
            _ => None,
        };
        let full = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
        for url in
            ["https://a.test/", "http://localhost:1/a", "http://[::1]/", "http://[fd00:ec2::23]/v1"]
        {
            assert_eq!(find(full, url).as_deref(), Some(url));
        }
        for url in
            ["http://a.test/", "http://192.0.2.1/", "http://localhost@a.test/", "ftp://localhost/"]
        {
            assert_eq!(find(full, url), None, "{url}");
        }
        let relative = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
        assert_eq!(find(relative, "/v2/a"), Some(format!("http://{ECS_AGENT}/v2/a")));
        assert_eq!(find(relative, "@a.test/"), None);
    }
}
