//! Checks the certificate of the other side during a handshake, for rustls.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, InvalidMessage, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::certificate::Certificate;
use crate::extensions::Use;
use crate::key::{self, SCHEMES};
use crate::material::Revoked;
use crate::reload::Reloading;
use crate::trust::{Refusal, Trust};
use crate::{Settings, material};

/// The rules for certificates of the other side.
pub(crate) struct Rules {
    pub(crate) trust: Trust,
    /// The names of the CAs, by which clients choose their certificate.
    names: Vec<DistinguishedName>,
    /// A certificate must have one of these common names; any if the list is empty.
    common_names: Vec<String>,
    /// A certificate must have one of these host names; any if the list is empty.
    hosts: Vec<String>,
    revoked: Option<Arc<Reloading<Revoked>>>,
}

impl fmt::Debug for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rules")
    }
}

impl Rules {
    /// # Errors
    /// The CAs cannot be read.
    pub(crate) fn new(
        settings: &Settings,
        revoked: Option<Arc<Reloading<Revoked>>>,
    ) -> Result<Rules, crate::Error> {
        let file = settings.trusted_ca_file.as_deref();
        let trust = material::trusted_cas(file)?;
        // As in Go, the names of the system's CAs are not sent: there are too many.
        let names = if file.is_some() { trust.names() } else { Vec::new() };
        let common_names = settings.allowed_cns.clone();
        let hosts = settings.allowed_hostnames.clone();
        Ok(Rules { trust, names, common_names, hosts, revoked })
    }

    /// Whether a chain that the peer port's rules accept proves that its sender is a peer, and not just a
    /// client with a certificate from the same CA. It does if these rules have an allow list, if the
    /// certificate is valid for servers and names a host, or if the client port's rules (`clients`) would not
    /// accept it.
    pub(crate) fn is_for_peers(&self, chain: &[CertificateDer<'_>], clients: Option<&Rules>) -> bool {
        let Some((presented, others)) = chain.split_first() else { return false };
        let has_allow_list = !self.common_names.is_empty() || !self.hosts.is_empty();
        let is_machine_certificate = |one: Certificate| {
            one.is_for(Use::Server) && !(one.names.hosts.is_empty() && one.names.addresses.is_empty())
        };
        let is_accepted_as_client = |clients: &Rules| {
            // The sender may have left out an intermediate CA that the peer port trusts directly. At the
            // client port, the sender could include that CA and be accepted. So the peer port's CAs are added
            // to the chain for this check.
            let known = self.trust.roots.iter().map(|root| root.der.clone());
            let others: Vec<CertificateDer<'_>> = known.chain(others.iter().cloned()).collect();
            clients.trust.check(presented, &others, Use::Client, UnixTime::now()).is_ok()
        };
        has_allow_list
            || Certificate::read(presented).is_ok_and(is_machine_certificate)
            || !clients.is_some_and(is_accepted_as_client)
    }

    fn check(
        &self,
        presented: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        use_: Use,
        host: Option<&str>,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let certificate = self.trust.check(presented, others, use_, now)?;
        if let Some(host) = host {
            certificate.names.check(host)?;
        }
        let is_allowed = self.common_names.is_empty() && self.hosts.is_empty()
            || self.common_names.contains(&certificate.common_name)
            || self.hosts.iter().any(|host| certificate.names.contain(host));
        if !is_allowed {
            return Err(Refusal::NotAllowed);
        }
        let Some(revoked) = &self.revoked else { return Ok(()) };
        // `revoked.now()` returns the current revocation list, and fails if the file could not be read.
        // `now_or_before()` then returns the last good list instead.
        let revoked = match use_ {
            // As in etcd, an unreadable list rejects all clients, since any of them may be revoked.
            Use::Client => revoked.now(),
            // A damaged file must not cut a member off from its cluster.
            Use::Server => revoked.now_or_before(),
        };
        let revoked = revoked.map_err(|error| Refusal::NoList(error.to_string()))?;
        let others = others.iter().map(|der| Certificate::read(der).map_err(Refusal::Unreadable));
        for one in [Ok(certificate)].into_iter().chain(others) {
            let serial = one?.serial;
            if revoked.has(&serial) {
                return Err(Refusal::Revoked(serial));
            }
        }
        Ok(())
    }
}

/// Why a certificate was refused on one connection. The errors of rustls cannot carry a text.
#[derive(Clone, Debug, Default)]
pub(crate) struct RefusalSlot(Arc<Mutex<Option<String>>>);

impl RefusalSlot {
    fn record_refusal(&self, checked: Result<(), Refusal>) -> Result<(), Error> {
        checked.map_err(|refusal| {
            let error = Error::from(&refusal);
            let message = refusal.to_string();
            let is_x509_error = message.starts_with("x509: ");
            *self.0.lock() = Some(if is_x509_error {
                format!("tls: failed to verify certificate: {message}")
            } else {
                message
            });
            error
        })
    }

    /// The message for a failed handshake.
    pub(crate) fn of(&self, error: &std::io::Error) -> String {
        if let Some(message) = self.0.lock().take() {
            return message;
        }
        let inner = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
        match inner {
            Some(Error::NoCertificatesPresented) => "tls: client didn't provide a certificate".to_owned(),
            // Go's message. Most often it is HTTP without TLS.
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                "tls: first record does not look like a TLS handshake".to_owned()
            }
            _ => error.to_string(),
        }
    }
}

/// Checks the signature of a handshake against a certificate.
fn verify(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::read(certificate).map_err(|_| CertificateError::BadEncoding)?;
    if key::has_signed(&certificate.key, signed.scheme, is_tls13, message, signed.signature()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    Err(CertificateError::BadSignature.into())
}

/// Verifies the certificates of one connection's client.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    rules: Arc<Rules>,
    why: RefusalSlot,
    accepted: Mutex<Vec<CertificateDer<'static>>>,
}

impl ClientVerifier {
    pub(crate) fn new(rules: Arc<Rules>, why: RefusalSlot) -> ClientVerifier {
        ClientVerifier { rules, why, accepted: Mutex::default() }
    }

    /// Checks a chain from a handshake or from a ticket.
    pub(crate) fn accept(
        &self,
        presented: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Refusal> {
        self.rules.check(presented, others, Use::Client, None, now)?;
        *self.accepted.lock() =
            [presented].into_iter().chain(others).map(|der| der.clone().into_owned()).collect();
        Ok(())
    }

    /// The chain that was accepted last. Once the handshake is complete, it is that of the session.
    pub(crate) fn accepted(&self) -> Vec<CertificateDer<'static>> {
        self.accepted.lock().clone()
    }
}

/// The signature methods that `ClientCertVerifier` and `ServerCertVerifier` both require.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify(message, certificate, signed, false)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify(message, certificate, signed, true)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            SCHEMES.iter().map(|(scheme, ..)| *scheme).collect()
        }
    };
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.rules.names
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.why.record_refusal(self.accept(end_entity, intermediates, now))?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// Verifies servers' certificates.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// None if no certificate is checked: the connection is encrypted, but the server is not authenticated.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) why: RefusalSlot,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(rules) = &self.rules {
            let host = server_name.to_str();
            self.why.record_refusal(rules.check(end_entity, intermediates, Use::Server, Some(&host), now))?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
