//! The addresses of a bucket and of the token service.

use crate::{SetupError, Variables};
use rusty_s3::UrlStyle;

/// The domains of the partitions of AWS other than the standard one, by the start of a region's name.
const DOMAINS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("eu-isoe-", "cloud.adc-e.uk"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
];

const INVALID: SetupError = SetupError::Variable(
    "AWS_ENDPOINT_URL must be like https://HOST:PORT, and AWS_REGION like eu-west-1",
);

pub(crate) fn bucket(name: &str, variable: Variables<'_>) -> Result<rusty_s3::Bucket, SetupError> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || matches!(it, '-' | '_' | '.');
    if matches!(name, "" | "." | "..") || !name.chars().all(is_plain) {
        return Err(SetupError::Location);
    }

    let custom = custom("S3", variable);
    let style = match variable("AWS_S3_ADDRESSING_STYLE").as_deref() {
        Some("virtual") => UrlStyle::VirtualHost,
        Some("path") => UrlStyle::Path,
        // The AWS certificate is not valid for a host name that contains a bucket name with dots.
        None | Some("auto") if custom.is_none() && !name.contains('.') => UrlStyle::VirtualHost,
        None | Some("auto") => UrlStyle::Path,
        Some(_) => {
            return Err(SetupError::Variable(
                "AWS_S3_ADDRESSING_STYLE must be path, virtual or auto",
            ));
        }
    };
    let endpoint = custom.map_or_else(|| of_aws("s3", variable), Ok)?;
    let endpoint = format!("{}/", endpoint.trim_end_matches('/')).parse().map_err(|_| INVALID)?;
    rusty_s3::Bucket::new(endpoint, style, name.to_owned(), region(variable)).map_err(|_| INVALID)
}

/// The URL of the Security Token Service.
pub(crate) fn sts(variable: Variables<'_>) -> Result<String, SetupError> {
    custom("STS", variable).map_or_else(|| of_aws("sts", variable), Ok)
}

pub(crate) fn is_region(text: &str) -> bool {
    (1..64).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
}

fn region(variable: Variables<'_>) -> String {
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    region.unwrap_or_else(|| "us-east-1".to_owned())
}

fn custom(service: &str, variable: Variables<'_>) -> Option<String> {
    variable(&format!("AWS_ENDPOINT_URL_{service}")).or_else(|| variable("AWS_ENDPOINT_URL"))
}

fn of_aws(service: &str, variable: Variables<'_>) -> Result<String, SetupError> {
    let region = region(variable);
    if !is_region(&region) {
        return Err(INVALID);
    }
    let partition = DOMAINS.iter().find(|(start, _)| region.starts_with(start));
    let domain = partition.map_or("amazonaws.com", |(_, domain)| domain);
    Ok(format!("https://{service}.{region}.{domain}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::variables;

    #[test]
    fn the_address_follows_the_partition_the_endpoint_and_the_style() {
        let (region, endpoint, style) =
            ("AWS_REGION", "AWS_ENDPOINT_URL", "AWS_S3_ADDRESSING_STYLE");
        for (name, set, expected) in [
            ("b", &[][..], Some("https://b.s3.us-east-1.amazonaws.com/")),
            ("a.b", &[], Some("https://s3.us-east-1.amazonaws.com/a.b/")),
            ("b", &[(style, "path")], Some("https://s3.us-east-1.amazonaws.com/b/")),
            ("b", &[(region, "cn-north-1")], Some("https://b.s3.cn-north-1.amazonaws.com.cn/")),
            ("b", &[(region, "eusc-de-east-1")], Some("https://b.s3.eusc-de-east-1.amazonaws.eu/")),
            ("b", &[(endpoint, "https://s.test")], Some("https://s.test/b/")),
            ("b", &[(endpoint, "https://s.test"), (style, "virtual")], Some("https://b.s.test/")),
            ("b", &[(style, "host")], None),
            ("b", &[(region, "x.test/")], None),
            ("..", &[], None),
        ] {
            let found = bucket(name, &variables(set)).ok();
            assert_eq!(found.as_ref().map(|it| it.base_url().as_str()), expected, "{set:?}");
        }
    }
}
