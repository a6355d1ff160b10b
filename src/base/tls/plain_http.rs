//! Recognises HTTP without TLS on a port for HTTPS, so that the peer gets a useful answer.

/// Bytes that tell a plain request from a TLS record.
pub const HTTP_VERB_BYTES: usize = 5;

/// What a plain request begins with.
const HTTP_VERBS: [&[u8; HTTP_VERB_BYTES]; 5] = [b"GET /", b"HEAD ", b"POST ", b"PUT /", b"OPTIO"];

/// The reply to one on a port for HTTPS.
pub const NOT_HTTPS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Whether a peer of a port for HTTPS speaks HTTP without TLS; None until its first bytes tell.
pub fn is_plain_http(bytes: &[u8]) -> Option<bool> {
    let verb = bytes.get(..HTTP_VERB_BYTES)?;
    Some(HTTP_VERBS.iter().any(|known| known.as_slice() == verb))
}
