//! Hybrid key exchange with P-384 and ML-KEM-1024, which the TLS library provides only separately.
//! Each share and secret is the curve's value followed by ML-KEM's (draft-ietf-tls-ecdhe-mlkem).

use eventloop::rustls::crypto::aws_lc_rs::kx_group::{MLKEM1024, SECP384R1};
use eventloop::rustls::crypto::{
    ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup,
};
use eventloop::rustls::ffdhe_groups::FfdheGroup;
use eventloop::rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

const NAME: NamedGroup = NamedGroup::Unknown(0x11ed);
/// Bytes of a point of the curve.
const POINT_LEN: usize = 97;

/// The key exchange group SecP384r1MLKEM1024.
#[derive(Debug)]
pub struct Secp384r1MlKem1024;

fn split(share: &[u8]) -> Result<(&[u8], &[u8]), Error> {
    share.split_at_checked(POINT_LEN).ok_or(PeerMisbehaved::InvalidKeyShare.into())
}

fn join(of_curve: &SharedSecret, of_mlkem: &SharedSecret) -> SharedSecret {
    [of_curve.secret_bytes(), of_mlkem.secret_bytes()].concat().into()
}

impl SupportedKxGroup for Secp384r1MlKem1024 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let curve = SECP384R1.start()?;
        let mlkem = MLKEM1024.start()?;
        let share = [curve.pub_key(), mlkem.pub_key()].concat();
        Ok(Box::new(Exchange { curve, mlkem, share }))
    }

    fn start_and_complete(&self, peer: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (of_curve, of_mlkem) = split(peer)?;
        let curve = SECP384R1.start_and_complete(of_curve)?;
        let mlkem = MLKEM1024.start_and_complete(of_mlkem)?;
        Ok(CompletedKeyExchange {
            group: NAME,
            pub_key: [curve.pub_key, mlkem.pub_key].concat(),
            secret: join(&curve.secret, &mlkem.secret),
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NAME
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

struct Exchange {
    curve: Box<dyn ActiveKeyExchange>,
    mlkem: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let (of_curve, of_mlkem) = split(peer)?;
        Ok(join(&self.curve.complete(of_curve)?, &self.mlkem.complete(of_mlkem)?))
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        NAME
    }
}
