//! Signatures of requests and responses between members that share a secret.
//!
//! ```text
//!   client                                                   member
//!   GET /raft/probing     X-Cairn-Nonce: a
//!                         X-Cairn-Proof: HMAC(a)      --->
//!                                                     <---   X-Cairn-Proof: its id, b, HMAC(a, b, its id)
//!   POST /raft            X-Cairn-Signature: HMAC(a, b, 1, method, path, sender, receiver, digest of the body)  --->
//!                         <---   X-Cairn-Signature: HMAC(a, b, 1, status, cluster id, digest of the body)
//! ```
//!
//! The first exchange is the *handshake*. `a` and `b` are random, and the requests of a connection are
//! counted: the `1` above is that count. So a signature is valid once: not on another connection, nor at
//! another member. No clock is used, since those of members may differ. A member that has no secret responds
//! without a proof, and gets unsigned requests. The messages of a stream are not signed, only its opening.
//!
//! A proof lets its receiver guess the secret offline. So a member that requires signatures sends its proof
//! only to a client that has sent a valid proof.
//!
//! `a` begins and `b` ends with [`VERSION`], and `b` also shows whether the member requires signatures. Both
//! numbers are part of every signature, so these marks cannot be changed in transit. A handshake without the
//! version mark gets no proof.

use base16ct::lower::encode_string as hex;
use base16ct::mixed::decode_vec as unhex;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{digest, hmac};

use crate::identity::{self, CLUSTER_ID, FROM, PEER_URLS, RAFT_TO, id_text, parse_id};
use crate::secret::Secret;

/// The client's random number.
const NONCE: HeaderName = HeaderName::from_static("x-cairn-nonce");
/// A proof for each secret that the sender knows. In a response, the member's id and random number come
/// first.
const PROOF: HeaderName = HeaderName::from_static("x-cairn-proof");
/// As a header, the signature of a request or a response. As a trailer, the signature of a streamed body.
pub(crate) const SIGNATURE: HeaderName = HeaderName::from_static("x-cairn-signature");
/// The SHA-256 of the body, or [`LATER`].
const DIGEST: HeaderName = HeaderName::from_static("x-cairn-digest");
/// The value of [`DIGEST`] for a body that a trailer signs.
const LATER: &str = "trailer";
/// The digest of a response that is a stream.
const STREAM: &str = "stream";

/// The protocol version, as a mark in the random numbers.
const VERSION: &str = "v2";
/// The mark before [`VERSION`] in the number of a member that requires signatures.
const REQUIRED: &str = "r";

/// The prefixes of the signed data, so that a signature of one kind is never valid as another.
const OF_HANDSHAKE: &[u8] = b"cairn greeting";
const OF_RESPONSE: &[u8] = b"cairn response";
const OF_MEMBER: &[u8] = b"cairn member";
const OF_REQUEST: &[u8] = b"cairn request";
const OF_BODY: &[u8] = b"cairn body";

/// Signs the [`joined`] parts, and returns the signature in hexadecimal.
fn sign(key: &hmac::Key, parts: &[&[u8]]) -> String {
    hex(hmac::sign(key, &joined(parts)).as_ref())
}

/// True if one of the keys has signed the parts. Takes the same time wherever the signature is wrong.
fn is_signed(keys: &[hmac::Key], parts: &[&[u8]], signature: &str) -> bool {
    let Ok(signature) = unhex(signature) else { return false };
    let signed = joined(parts);
    keys.iter().any(|key| hmac::verify(key, &signed, &signature).is_ok())
}

/// Concatenates the parts, each after its length, so that different parts never give the same bytes.
fn joined(parts: &[&[u8]]) -> Vec<u8> {
    let mut all = Vec::new();
    for part in parts {
        all.extend((part.len() as u64).to_le_bytes());
        all.extend(*part);
    }
    all
}

fn digest_of(body: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, body).as_ref())
}

fn random() -> String {
    let mut number = [0; 16];
    SystemRandom::new().fill(&mut number).expect("the system has random numbers");
    hex(&number)
}

/// Converts text to a header value. All callers pass printable ASCII.
fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).expect("hexadecimal digits and blanks")
}

/// A connection whose ends share a secret.
#[derive(Clone)]
struct Session {
    /// The keys that signatures may use. The client keeps only the key that both sides know.
    keys: Vec<hmac::Key>,
    /// The random numbers of both ends.
    numbers: String,
    /// The signed requests so far.
    requests: u64,
}

impl Session {
    /// What the signature of the response to the last request covers.
    fn response(&self, status: StatusCode, headers: &HeaderMap) -> Vec<u8> {
        let number = self.requests.to_le_bytes();
        let status = status.as_str().as_bytes();
        let [cluster, digest] = [CLUSTER_ID, DIGEST].map(|name| identity::text(headers, &name).as_bytes());
        joined(&[OF_RESPONSE, self.numbers.as_bytes(), &number, status, cluster, digest])
    }

    /// The bytes that the signature of a request covers. `requests` must already count that request.
    fn head(&self, method: &Method, path: &str, headers: &HeaderMap) -> Vec<u8> {
        let number = self.requests.to_le_bytes();
        let to = identity::text(headers, &RAFT_TO);
        let digest = identity::text(headers, &DIGEST);
        let numbers = self.numbers.as_bytes();
        let method = method.as_str().as_bytes();
        let mut parts =
            vec![OF_REQUEST, numbers, &number, method, path.as_bytes(), to.as_bytes(), digest.as_bytes()];
        parts.extend([FROM, PEER_URLS, CLUSTER_ID].map(|name| identity::text(headers, &name).as_bytes()));
        joined(&parts)
    }

    /// Begins the signature of a body that a trailer signs.
    fn seal(&self) -> BodySignature {
        BodySignature { session: self.clone(), digest: digest::Context::new(&digest::SHA256) }
    }
}

/// The path and query of a request.
fn target<B>(request: &Request<B>) -> &str {
    request.uri().path_and_query().map_or("/", |path| path.as_str())
}

// ---------------------------------------------------------------- the client

/// The client's side of the handshake, with its random number.
pub(crate) struct Handshake(String);

/// What the handshake has shown about the responding member.
pub(crate) enum Responder {
    /// A member that knows no secret, or another one.
    Untrusted,
    /// A member that shares this member's secret.
    Trusted { id: u64, signer: Signer },
}

impl Handshake {
    pub(crate) fn new() -> Handshake {
        Handshake(format!("{VERSION}{}", random()))
    }

    pub(crate) fn headers(&self, secret: &Secret) -> HeaderMap {
        let proofs = secret.keys().iter().map(|key| sign(key, &[OF_HANDSHAKE, self.0.as_bytes()]));
        HeaderMap::from_iter([(NONCE, value(&self.0)), (PROOF, value(&proofs.collect::<Vec<_>>().join(" ")))])
    }

    /// Checks the proof in the headers of the response.
    pub(crate) fn read(&self, secret: &Secret, headers: &HeaderMap) -> Responder {
        let mut words = identity::text(headers, &PROOF).split(' ');
        let (Some(id), Some(number)) =
            (words.next().and_then(parse_id), words.next().filter(|number| number.ends_with(VERSION)))
        else {
            return Responder::Untrusted;
        };
        let numbers = self.0.clone() + number;
        let proofs = words.collect::<Vec<&str>>();
        let parts = [OF_MEMBER, numbers.as_bytes(), &id.to_le_bytes()];
        let shared = |key: &&hmac::Key| {
            proofs.iter().any(|proof| is_signed(std::slice::from_ref(*key), &parts, proof))
        };
        match secret.keys().iter().find(shared) {
            Some(key) => {
                let session = Session { keys: vec![key.clone()], numbers, requests: 0 };
                Responder::Trusted { id, signer: Signer(session) }
            }
            None => Responder::Untrusted,
        }
    }
}

/// Signs the requests of a connection.
pub(crate) struct Signer(Session);

impl Signer {
    /// Whether the member requires signatures.
    pub(crate) fn is_required(&self) -> bool {
        self.0.numbers.strip_suffix(VERSION).is_some_and(|rest| rest.ends_with(REQUIRED))
    }

    /// Checks the response to the last signed request, and adds the extension [`SignedBody`] to it, with
    /// which the caller checks the body.
    pub(crate) fn check<B>(&self, response: &mut Response<B>) -> Result<(), Forged> {
        let Signer(session) = self;
        let headers = response.headers();
        let signature = unhex(identity::text(headers, &SIGNATURE)).map_err(|_| Forged)?;
        hmac::verify(&session.keys[0], &session.response(response.status(), headers), &signature)
            .map_err(|_| Forged)?;
        let digest = SignedBody(identity::text(headers, &DIGEST).to_owned());
        response.extensions_mut().insert(digest);
        Ok(())
    }

    /// Signs a request. If `body` is None, returns the value that signs the body while it is streamed.
    pub(crate) fn sign<B>(&mut self, request: &mut Request<B>, body: Option<&[u8]>) -> Option<BodySignature> {
        let Signer(session) = self;
        session.requests += 1;
        let digest = body.map(digest_of);
        let digest = value(digest.as_deref().unwrap_or(LATER));
        request.headers_mut().insert(DIGEST, digest);
        let head = session.head(request.method(), target(request), request.headers());
        let signature = hex(hmac::sign(&session.keys[0], &head).as_ref());
        request.headers_mut().insert(SIGNATURE, value(&signature));
        body.is_none().then(|| session.seal())
    }
}

/// The digest with which a response was signed.
#[derive(Clone)]
pub(crate) struct SignedBody(String);

impl SignedBody {
    pub(crate) fn covers(&self, body: &[u8]) -> bool {
        digest_of(body) == self.0
    }
}

// ---------------------------------------------------------------- the server

/// The server's signing state for one connection to the peer port. It has a session after a handshake.
#[derive(Default)]
pub(crate) struct ServerSession(Mutex<Option<Session>>);

/// A request with a valid signature. Its body must still be checked against the signed digest.
#[derive(Clone)]
pub(crate) struct Signed {
    digest: String,
    session: Session,
}

/// A signature that is wrong.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Forged;

impl ServerSession {
    /// The response header for a handshake, if the request is one and this member has a secret.
    pub(crate) fn greet(
        &self,
        secret: &Secret,
        id: u64,
        headers: &HeaderMap,
    ) -> Option<(HeaderName, HeaderValue)> {
        let theirs = identity::text(headers, &NONCE);
        if !theirs.starts_with(VERSION) || !secret.is_set() {
            return None;
        }
        let is_proof = |proof| is_signed(secret.keys(), &[OF_HANDSHAKE, theirs.as_bytes()], proof);
        let is_required = secret.is_demanded();
        if is_required && !identity::text(headers, &PROOF).split(' ').any(is_proof) {
            return None;
        }
        let ours = format!("{}{}{VERSION}", random(), if is_required { REQUIRED } else { "" });
        let numbers = theirs.to_owned() + &ours;
        let parts = [OF_MEMBER, numbers.as_bytes(), &id.to_le_bytes()];
        let proofs: String = secret.keys().iter().map(|key| format!(" {}", sign(key, &parts))).collect();
        *self.0.lock() = Some(Session { keys: secret.keys().to_vec(), numbers, requests: 0 });
        Some((PROOF, value(&format!("{} {ours}{proofs}", id_text(id)))))
    }

    /// Checks the signature of a request; None if it has none.
    pub(crate) fn check<B>(&self, request: &Request<B>) -> Result<Option<Signed>, Forged> {
        let signature = identity::text(request.headers(), &SIGNATURE);
        let mut session = self.0.lock();
        let Some(session) = session.as_mut().filter(|_| !signature.is_empty()) else { return Ok(None) };
        session.requests += 1;
        let head = session.head(request.method(), target(request), request.headers());
        let signature = unhex(signature).map_err(|_| Forged)?;
        let key =
            session.keys.iter().find(|key| hmac::verify(key, &head, &signature).is_ok()).ok_or(Forged)?;
        let digest = identity::text(request.headers(), &DIGEST).to_owned();
        Ok(Some(Signed { digest, session: Session { keys: vec![key.clone()], ..session.clone() } }))
    }
}

impl Signed {
    /// True if the request was signed with this body.
    pub(crate) fn covers(&self, body: &[u8]) -> bool {
        digest_of(body) == self.digest
    }

    /// Signs the response to this request. `body` is none for a stream.
    pub(crate) fn sign_response(&self, status: StatusCode, headers: &mut HeaderMap, body: Option<&[u8]>) {
        headers.insert(DIGEST, value(body.map(digest_of).as_deref().unwrap_or(STREAM)));
        let signature = hmac::sign(&self.session.keys[0], &self.session.response(status, headers));
        headers.insert(SIGNATURE, value(&hex(signature.as_ref())));
    }

    /// Begins the check of the body, if a trailer signs it.
    pub(crate) fn seal(&self) -> Option<BodySignature> {
        (self.digest == LATER).then(|| self.session.seal())
    }
}

// ---------------------------------------------------------------- long bodies

/// The running signature of a streamed body, whose digest is known only at its end.
pub(crate) struct BodySignature {
    session: Session,
    digest: digest::Context,
}

impl BodySignature {
    /// Adds the next bytes of the body.
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
    }

    /// The trailer of the sender.
    pub(crate) fn trailer(self) -> (HeaderName, HeaderValue) {
        let (session, number, digest) = self.end();
        (
            SIGNATURE,
            value(&sign(&session.keys[0], &[OF_BODY, session.numbers.as_bytes(), &number, digest.as_ref()])),
        )
    }

    /// True if the trailers have a valid signature of the bytes so far.
    pub(crate) fn matches(self, trailers: &HeaderMap) -> bool {
        let (session, number, digest) = self.end();
        let parts = [OF_BODY, session.numbers.as_bytes(), &number, digest.as_ref()];
        is_signed(&session.keys, &parts, identity::text(trailers, &SIGNATURE))
    }

    /// The session, the encoded number of the request, and the digest of the body.
    fn end(self) -> (Session, [u8; 8], digest::Digest) {
        let number = self.session.requests.to_le_bytes();
        (self.session, number, self.digest.finish())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const OLD: &str = "0123456789abcdef";
    const NEW: &str = "fedcba9876543210";

    fn secret(text: &str) -> Secret {
        Secret::parse(text).unwrap()
    }

    /// Greets a member with the id 7.
    fn greet(ours: &str, theirs: &str) -> (Responder, ServerSession) {
        let handshake = Handshake::new();
        let server_session = ServerSession::default();
        let response = server_session.greet(&secret(theirs), 7, &handshake.headers(&secret(ours)));
        (handshake.read(&secret(ours), &HeaderMap::from_iter(response)), server_session)
    }

    fn connected() -> (Signer, ServerSession) {
        match greet(OLD, OLD) {
            (Responder::Trusted { id: 7, signer }, server_session) => (signer, server_session),
            _ => panic!("they share a secret"),
        }
    }

    fn request(signer: &mut Signer, body: &str) -> Request<()> {
        let mut request = Request::post("/raft?a").header(RAFT_TO, "7").body(()).unwrap();
        assert!(signer.sign(&mut request, Some(body.as_bytes())).is_none());
        request
    }

    #[test]
    fn members_share_a_secret_while_it_is_changed() {
        let both = "fedcba9876543210,0123456789abcdef";
        for (ours, theirs, share) in [
            (OLD, OLD, true),
            (OLD, both, true),
            (both, OLD, true),
            (both, NEW, true),
            (NEW, both, true),
            (OLD, NEW, false),
        ] {
            let (host, server_session) = greet(ours, theirs);
            assert_eq!(matches!(host, Responder::Trusted { .. }), share, "{ours} {theirs}");
            if let Responder::Trusted { mut signer, .. } = host {
                assert!(server_session.check(&request(&mut signer, "x")).unwrap().is_some());
            }
        }
    }

    #[test]
    fn a_signature_is_valid_once_and_for_one_request() {
        let (mut signer, server_session) = connected();
        let first = request(&mut signer, "x");
        let signed = server_session.check(&first).unwrap().unwrap();
        assert!(signed.covers(b"x") && !signed.covers(b"y"));
        assert_eq!(server_session.check(&first).err(), Some(Forged), "again");
        assert_eq!(connected().1.check(&first).err(), Some(Forged), "on another connection");
        let (mut signer, server_session) = connected();
        let unsigned = Request::post("/raft").body(()).unwrap();
        assert!(server_session.check(&unsigned).unwrap().is_none());
        let changes: [fn(&mut Request<()>); 8] = [
            |request| drop(request.headers_mut().insert(FROM, value("8"))),
            |request| drop(request.headers_mut().insert(PEER_URLS, value("http://elsewhere:2380"))),
            |request| drop(request.headers_mut().insert(CLUSTER_ID, value("8"))),
            |request| *request.method_mut() = Method::GET,
            |request| *request.uri_mut() = "/raft?b".parse().unwrap(),
            |request| drop(request.headers_mut().insert(RAFT_TO, value("8"))),
            |request| drop(request.headers_mut().insert(DIGEST, value(LATER))),
            |request| drop(request.headers_mut().insert(SIGNATURE, value("0"))),
        ];
        for change in changes {
            let mut changed = request(&mut signer, "x");
            change(&mut changed);
            assert_eq!(server_session.check(&changed).err(), Some(Forged));
        }
        assert!(server_session.check(&request(&mut signer, "x")).unwrap().is_some(), "the count goes on");
    }

    #[test]
    fn a_response_is_valid_only_unchanged_and_for_its_request() {
        let (mut signer, server_session) = connected();
        let respond = |signer: &mut Signer| {
            let mut response = Response::new(());
            let signed = server_session.check(&request(signer, "x")).unwrap().unwrap();
            signed.sign_response(StatusCode::OK, response.headers_mut(), Some(b"body"));
            response
        };
        let mut first = respond(&mut signer);
        assert_eq!(signer.check(&mut first), Ok(()));
        let body = first.extensions().get::<SignedBody>().unwrap();
        assert!(body.covers(b"body") && !body.covers(b"another"));
        let changes: [fn(&mut Response<()>); 4] = [
            |response| *response.status_mut() = StatusCode::GONE,
            |response| drop(response.headers_mut().insert(CLUSTER_ID, value("8"))),
            |response| drop(response.headers_mut().insert(DIGEST, value(&digest_of(b"another")))),
            |response| drop(response.headers_mut().remove(SIGNATURE)),
        ];
        for change in changes {
            let mut changed = respond(&mut signer);
            change(&mut changed);
            assert_eq!(signer.check(&mut changed), Err(Forged));
        }
        assert_eq!(signer.check(&mut first), Err(Forged), "it belongs to an earlier request");
    }

    #[test]
    fn a_member_that_requires_signatures_proves_the_secret_only_to_its_members() {
        let required = secret(OLD);
        required.demand();
        let handshake = Handshake::new();
        let response = |headers: &HeaderMap| ServerSession::default().greet(&required, 7, headers);
        assert_eq!(response(&HeaderMap::from_iter([(NONCE, value("v200"))])), None);
        assert_eq!(response(&handshake.headers(&secret(NEW))), None);
        assert_eq!(response(&Handshake("00".to_owned()).headers(&required)), None, "it has no mark");
        let proof = HeaderMap::from_iter(response(&handshake.headers(&required)));
        let Responder::Trusted { signer, .. } = handshake.read(&required, &proof) else { panic!("no proof") };
        assert_eq!((signer.is_required(), connected().0.is_required()), (true, false));
        let name = PROOF;
        let text = identity::text(&proof, &PROOF);
        for unmarked in [text.replace("rv2", "v2"), text.replace("rv2", "r")] {
            let changed = HeaderMap::from_iter([(name.clone(), value(&unmarked))]);
            assert!(matches!(handshake.read(&required, &changed), Responder::Untrusted), "{unmarked}");
        }
    }

    #[test]
    fn a_long_body_is_signed_at_its_end() {
        for (sent, came) in [("ab", "ab"), ("ab", "ac"), ("ab", "a")] {
            let (mut signer, server_session) = connected();
            let mut request = Request::post("/raft/snapshot").body(()).unwrap();
            let mut seal = signer.sign(&mut request, None).unwrap();
            let mut check = server_session.check(&request).unwrap().unwrap().seal().unwrap();
            seal.update(sent.as_bytes());
            came.bytes().for_each(|byte| check.update(&[byte]));
            assert_eq!(check.matches(&HeaderMap::from_iter([seal.trailer()])), sent == came);
        }
    }
}
