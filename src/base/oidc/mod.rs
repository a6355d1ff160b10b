//! Tokens of OpenID Connect providers (docs/extensions.md): key sets (RFC 7517), signed tokens (RFC
//! 7515, RFC 7519), and what their claims make of permissions. Nothing here does input or output.

pub mod keys;
pub mod template;
pub mod token;

#[cfg(test)]
mod tests;
