//! Recognises HTTP without TLS on a port for HTTPS, so that the peer gets a useful answer.

/// The number of bytes that are needed to distinguish a plain HTTP request from a TLS record.
pub const HTTP_VERB_BYTES: usize = 5;

/// The prefixes of plain HTTP requests.
const HTTP_VERBS: [&[u8; HTTP_VERB_BYTES]; 5] = [b"GET /", b"HEAD ", b"POST ", b"PUT /", b"OPTIO"];

/// The response to a plain HTTP request on an HTTPS port.
pub const NOT_HTTPS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Returns whether a peer on an HTTPS port speaks plain HTTP, or `None` until enough bytes have
/// arrived.
pub fn is_plain_http(bytes: &[u8]) -> Option<bool> {
    let verb = bytes.get(..HTTP_VERB_BYTES)?;
    Some(HTTP_VERBS.iter().any(|known| known.as_slice() == verb))
}
