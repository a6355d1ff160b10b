//! An account's name as one token of a subject, as in `$SYS.REQ.ACCOUNT.<name>.CONNZ`.
//!
//! A name that is not a valid token, such as `shop.eu`, is written in hexadecimal after a prefix.
//! No two names have the same token.

use ::sublist::subject::is_valid_publish_subject;
use data_encoding::HEXLOWER;
use std::borrow::Cow;

const PREFIX: &str = "$HEX:";

/// Returns the token for an account's name.
#[must_use]
pub fn of(name: &str) -> Cow<'_, str> {
    if is_valid_publish_subject(name.as_bytes()) && !name.contains('.') && !name.starts_with(PREFIX)
    {
        return name.into();
    }
    format!("{PREFIX}{}", HEXLOWER.encode(name.as_bytes())).into()
}

/// Returns the name of the account for which `token` stands.
#[must_use]
pub fn name(token: &str) -> String {
    let decoded = token.strip_prefix(PREFIX).and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
    decoded.and_then(|name| String::from_utf8(name).ok()).unwrap_or_else(|| token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_has_a_token_of_its_own() {
        assert_eq!(of("shop"), "shop");
        for account in ["shop", "shop.eu", "shop eu", "*", ">", &of("shop.eu")] {
            let token = of(account);
            assert!(is_valid_publish_subject(token.as_bytes()) && !token.contains('.'), "{token}");
            assert_eq!(name(&token), account);
        }
    }
}
