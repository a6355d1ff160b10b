//! Why a bucket cannot be used. No text contains a secret or a signed URL.

use crate::{endpoint, xml};
use nats_base::http::client::{HttpError, Response};
use std::io::ErrorKind;
use std::path::PathBuf;

/// The messages with which AWS and MinIO refuse the time of a signed URL. Their code is only
/// `AccessDenied`.
const CLOCK_MESSAGES: [&str; 3] =
    ["Request has expired", "Request is not yet valid", "Request is not valid yet"];

/// The settings are unusable.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The bucket's name has a character that no service allows, or the prefix is invalid.
    #[error("write a bucket like s3://BUCKET/PREFIX")]
    Location,
    /// A variable has an invalid value. The text says what is expected.
    #[error("{0}")]
    Variable(&'static str),
    /// The certificate authorities cannot be loaded.
    #[error("{0}")]
    Tls(String),
    /// A file with credentials or a token cannot be used, for the given reason.
    #[error("{}: {}", .0.display(), .1)]
    File(PathBuf, String),
    /// No source of credentials is configured.
    #[error(
        "S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, a credentials file, a web identity or \
         container credentials; to use the role of an EC2 instance, set AWS_EC2_METADATA_DISABLED=false"
    )]
    NoCredentials,
}

/// A request has failed, after all retries.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The service has refused the request.
    #[error("{}", refusal_text(*.status, .code, .region.as_deref(), *.is_clock_wrong))]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The code of the error, such as `AccessDenied`; empty if the reply has none.
        code: String,
        /// The bucket's region, if the reply names another than the configured one.
        region: Option<String>,
        /// The service has refused the time of the signature.
        is_clock_wrong: bool,
    },
    /// No complete reply has arrived in time.
    #[error("no whole reply in time")]
    Timeout,
    /// The connection has failed.
    #[error("{0}")]
    Connection(String),
    /// The request cannot be sent, or its reply cannot be used, and a retry would not help.
    #[error("{0}")]
    Unusable(String),
    /// The named source has not supplied credentials.
    #[error("no credentials from {0}: {1}")]
    Credentials(&'static str, #[source] Box<RequestError>),
    /// A file with credentials or a token has become unusable.
    #[error(transparent)]
    Setup(#[from] SetupError),
}

impl RequestError {
    pub(crate) fn refusal(response: &Response, own_region: &str) -> RequestError {
        let document = xml::parse(&response.body);
        let field = |name| xml::first_text(document.as_ref()?, name);
        let code = field("Code").unwrap_or_default().chars();
        let region = response.header("x-amz-bucket-region").or_else(|| field("Region"));
        let region = region.filter(|region| *region != own_region && endpoint::is_region(region));
        RequestError::Refused {
            status: response.status,
            code: code.take_while(char::is_ascii_alphanumeric).take(64).collect(),
            region: region.map(str::to_owned),
            is_clock_wrong: field("Code") == Some("RequestTimeTooSkewed")
                || field("Message").is_some_and(|text| CLOCK_MESSAGES.contains(&text.trim())),
        }
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            RequestError::Refused { status, code, .. } => {
                let codes = ["RequestTimeout", "BadDigest", "Throttling", "IDPCommunicationError"];
                // The token service may accept the next attempt, which reads the token file again.
                let of_token = ["InvalidIdentityToken", "ExpiredTokenException"];
                matches!(status, 408 | 409 | 429 | 500 | 502..)
                    || codes.iter().chain(&of_token).any(|it| it == code)
            }
            RequestError::Timeout | RequestError::Connection(_) => true,
            RequestError::Credentials(_, error) => error.is_transient(),
            RequestError::Unusable(_) | RequestError::Setup(_) => false,
        }
    }

    /// Whether newer credentials may be accepted. MinIO forgets the key of an expired session.
    pub(crate) fn needs_new_credentials(&self) -> bool {
        let codes = ["ExpiredToken", "TokenRefreshRequired", "InvalidToken", "InvalidAccessKeyId"];
        matches!(self, RequestError::Refused { code, .. } if codes.contains(&code.as_str()))
    }
}

impl From<HttpError> for RequestError {
    fn from(error: HttpError) -> RequestError {
        let text = error.to_string();
        match error {
            HttpError::Timeout => RequestError::Timeout,
            // TLS reports a refused certificate in this way.
            HttpError::Io(error) if error.kind() == ErrorKind::InvalidData => {
                RequestError::Unusable(text)
            }
            HttpError::Io(_) | HttpError::Malformed | HttpError::Tunnel(_) => {
                RequestError::Connection(text)
            }
            HttpError::TooLong => RequestError::Unusable("the reply is too large".into()),
            HttpError::InvalidProxy(_) | HttpError::InvalidRequest => RequestError::Unusable(text),
            // The other errors may quote the URL.
            _ => RequestError::Unusable("the address is unusable".into()),
        }
    }
}

fn refusal_text(status: u16, code: &str, region: Option<&str>, is_clock_wrong: bool) -> String {
    let advice = match (region, status, code) {
        (Some(region), ..) => &format!("; set AWS_REGION={region}"),
        (_, 301 | 307, _) | (.., "AuthorizationQueryParametersError") => "; check AWS_REGION",
        (.., "NoSuchBucket") => "; create the bucket first",
        _ if is_clock_wrong => "; check the clock of this machine",
        (.., "SecondLevelDomainForbidden" | "PathStyleDomainForbidden") => {
            "; set AWS_S3_ADDRESSING_STYLE=virtual"
        }
        _ => "",
    };
    format!("{}{advice}", format!("status {status} {code}").trim_end())
}
