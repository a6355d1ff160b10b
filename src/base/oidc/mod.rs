//! Tokens of OpenID Connect providers (docs/extensions.md): key sets (RFC 7517), signed tokens (RFC
//! 7515, RFC 7519), and permissions derived from their claims. This module does no I/O.

pub mod keys;
pub mod template;
pub mod token;

#[cfg(test)]
mod tests;
