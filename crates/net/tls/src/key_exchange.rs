//! The key exchange groups of TLS. The preferred one is the hybrid post-quantum X25519MLKEM768, which Go, and
//! so etcd, prefers.
//!
//! rustls has that group only with aws-lc, which is avoided because on some platforms it needs build tools
//! besides a C compiler. Here ML-KEM comes from the `ml-kem` crate and X25519 from ring. Both sides' key
//! shares, and the shared secret, each consist of the ML-KEM part followed by the X25519 (*classical*) part.

use ml_kem::ml_kem_768::{Ciphertext, DecapsulationKey, EncapsulationKey};
use ml_kem::{B32, Decapsulate as _, KeyExport as _, Seed, TryKeyInit as _};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

const X25519_BYTES: usize = 32;

const INVALID: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

/// The supported key exchange groups, in Go's order of preference.
pub(crate) static GROUPS: [&dyn SupportedKxGroup; 4] = [&X25519MlKem768, X25519, SECP256R1, SECP384R1];

/// The groups that the server enables for a client, given the groups that the client has `offered`: the
/// post-quantum hybrid, and the one curve that the client prefers. Given several curves, rustls would choose
/// P-384, which is slower and costs most clients another round trip.
pub(crate) fn for_client(offered: &[NamedGroup]) -> Vec<&'static dyn SupportedKxGroup> {
    let [hybrid, curves @ ..] = GROUPS;
    let preferred = offered.iter().find_map(|name| curves.into_iter().find(|curve| curve.name() == *name));
    vec![hybrid, preferred.unwrap_or(X25519)]
}

#[derive(Debug)]
struct X25519MlKem768;

impl SupportedKxGroup for X25519MlKem768 {
    /// The client's side.
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let classical = X25519.start()?;
        let mut seed = Seed::default();
        fill_random(&mut seed)?;
        let key = DecapsulationKey::from_seed(seed);
        let share = [&key.encapsulation_key().to_bytes()[..], classical.pub_key()].concat();
        Ok(Box::new(ClientExchange { key, classical, share }))
    }

    /// The server's side.
    fn start_and_complete(&self, share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (key, classical) = share.split_last_chunk::<X25519_BYTES>().ok_or(INVALID)?;
        let key = EncapsulationKey::new_from_slice(key).map_err(|_| INVALID)?;
        let classical = X25519.start_and_complete(classical)?;
        // `ml-kem`'s randomized method needs a generator that cannot fail. So the random bytes are drawn
        // here, where a failure can be returned, and passed to the deterministic method. The result is
        // equivalent.
        let mut message = B32::default();
        fill_random(&mut message)?;
        let (ciphertext, secret) = key.encapsulate_deterministic(&message);
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [&ciphertext[..], &classical.pub_key].concat(),
            secret: [&secret[..], classical.secret.secret_bytes()].concat().into(),
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

fn fill_random(bytes: &mut [u8]) -> Result<(), Error> {
    getrandom::fill(bytes).map_err(|_| Error::FailedToGetRandomBytes)
}

/// A client's exchange that waits for the server's share.
struct ClientExchange {
    key: DecapsulationKey,
    classical: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for ClientExchange {
    fn complete(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, classical) = share.split_last_chunk::<X25519_BYTES>().ok_or(INVALID)?;
        let secret = self.key.decapsulate(&Ciphertext::try_from(ciphertext).map_err(|_| INVALID)?);
        Ok([&secret[..], self.classical.complete(classical)?.secret_bytes()].concat().into())
    }

    /// The X25519 part is also offered by itself, which saves a round trip with a server that lacks the
    /// hybrid.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.classical.group(), self.classical.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        self.classical.complete(share)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn both_sides_derive_the_same_fresh_secret() {
        let secrets = [(); 2].map(|()| {
            let client = X25519MlKem768.start().unwrap();
            let server = X25519MlKem768.start_and_complete(client.pub_key()).unwrap();
            assert_eq!((client.pub_key().len(), server.pub_key.len()), (1184 + 32, 1088 + 32));
            let secret = client.complete(&server.pub_key).unwrap();
            assert_eq!(secret.secret_bytes(), server.secret.secret_bytes());
            secret.secret_bytes().to_vec()
        });
        assert!(secrets[0][..32] != secrets[1][..32] && secrets[0][32..] != secrets[1][32..]);
    }

    #[test]
    fn invalid_shares_are_refused() {
        let start = || X25519MlKem768.start().unwrap();
        let share = start().pub_key().to_vec();
        // Coefficients above the modulus, and an X25519 point of low order.
        let unreduced = [&[0xff; 1184], &share[1184..]].concat();
        let zero = [&share[..1184], &[0; 32]].concat();
        for share in [&[][..], &share[..32], &share[1..], &[&share[..], &[0]].concat(), &unreduced, &zero] {
            assert!(X25519MlKem768.start_and_complete(share).is_err(), "{} bytes", share.len());
        }
        for length in [0, 32, 1119, 1121] {
            assert!(start().complete(&vec![9; length]).is_err(), "{length} bytes");
        }
    }
}
