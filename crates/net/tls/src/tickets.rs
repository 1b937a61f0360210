//! Session tickets, with which a client resumes a session without the signatures of a full handshake.
//!
//! rustls does not check a client's certificates when it resumes a session. So each ticket contains the
//! client's chain in front of rustls's own state, and is accepted only if that chain still passes the checks
//! of a full handshake. Otherwise a full handshake follows, which reports the reason. The ticket keys are
//! replaced whenever the server's files change, and are never stored.

use std::sync::Arc;

use rustls::server::ProducesTickets;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::verify::ClientVerifier;

/// A session with more bytes gets no ticket, since the ticket must fit into the client's first message.
const MAX_SESSION: usize = 16 << 10;

/// Encrypts and decrypts the tickets of one connection.
#[derive(Debug)]
pub(crate) struct Tickets {
    pub(crate) keys: Arc<dyn ProducesTickets>,
    /// The verifier of the client's chain; `None` if clients need no certificate.
    pub(crate) client_verifier: Option<Arc<ClientVerifier>>,
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.keys.lifetime()
    }

    fn encrypt(&self, state: &[u8]) -> Option<Vec<u8>> {
        let chain = self
            .client_verifier
            .as_ref()
            .map(|client_verifier| client_verifier.accepted())
            .unwrap_or_default();
        // The format: the number of certificates, each certificate after its 16-bit length, and then rustls's
        // state.
        let mut session = vec![u8::try_from(chain.len()).ok()?];
        for certificate in chain {
            session.extend(u16::try_from(certificate.len()).ok()?.to_be_bytes());
            session.extend_from_slice(&certificate);
        }
        session.extend_from_slice(state);
        if session.len() > MAX_SESSION { None } else { self.keys.encrypt(&session) }
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let session = self.keys.decrypt(ticket)?;
        let (count, mut rest) = session.split_first()?;
        let mut chain = Vec::new();
        for _ in 0..*count {
            let (length, after) = rest.split_first_chunk()?;
            let (certificate, after) = after.split_at_checked(u16::from_be_bytes(*length).into())?;
            chain.push(CertificateDer::from(certificate));
            rest = after;
        }
        if let Some(client_verifier) = &self.client_verifier {
            let (presented, others) = chain.split_first()?;
            client_verifier.accept(presented, others, UnixTime::now()).ok()?;
        }
        Some(rest.to_vec())
    }
}
