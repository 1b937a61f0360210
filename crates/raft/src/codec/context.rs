//! The context bytes of heartbeats and reads, which carry this crate's extensions of etcd's protocol.
//!
//! Each number has eight bytes, big-endian. A quoted text is a *tag*, and parts in brackets are optional. A
//! `run` is four numbers that summarize one term of the log, and `version` grows whenever the leader's runs
//! change. `n` counts the repeated items, and in the last row also the optional term.
//!
//! | Variant | Bytes | Length |
//! |---|---|---|
//! | [`HeartbeatContext::Round`] | `["synced" index] number ["terms" version run…]` | 8, 22, 21 + 32n or 35 + 32n |
//! | [`HeartbeatContext::Announcement`] | `"synced" index` | 14 |
//! | [`ReadContext::Forwarded`] | `incarnation number ["confirms" requester term]` | 16 or 40 |
//! | [`ReadContext::Recovery`] | `"lost entries" request` | 20 |
//! | [`ReadContext::LogEndQuery`] | `"end of log" voter… 0 outgoing… 0 "lost entries" request [term]` | 46 + 8n |
//!
//! No version is negotiated, so these bytes never change, and a new variant must keep three rules:
//!
//! - It has a tag and a length of its own, so that no release decodes it as another variant.
//! - It is harmless at a member that does not know it. Such a follower echoes a heartbeat's context, and such
//!   a leader treats the request as an ordinary read. A leader of etcd before 3.7 also sends a read's context
//!   in its heartbeats.
//! - The response to a heartbeat is its exact echo, unless the leader has shown *in this term* that it knows
//!   the variant. A leader of etcd 3.7 reads the first eight bytes as the number of a read round. It would
//!   take a tag there for a huge number, and so regard all its later read rounds as confirmed.

use crate::history::{Run, Terms};
use crate::message::Context;
use crate::types::{Index, NodeId, Term};

const SYNCED: &[u8] = b"synced";
const TERMS: &[u8] = b"terms";
const CONFIRMS: &[u8] = b"confirms";
const RECOVERY: &[u8] = b"lost entries";
const LOG_END_QUERY: &[u8] = b"end of log";

/// The context of a heartbeat or of its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HeartbeatContext {
    /// The number of a read round (zero if there is none), and a summary of the leader's recent terms
    /// ([`crate::History`]), with one *run* per term. A response may add the index up to which the follower
    /// has `synced` its log.
    Round { number: u64, terms: Option<Terms>, synced: Option<Index> },
    /// The leader has synced its log up to this index. A follower that uses announcements sends no response.
    /// Any other follower responds as to an ordinary heartbeat.
    Announcement(Index),
    /// An empty context, or one from another implementation.
    Opaque(Context),
}

/// The context of a request for a read index or of its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadContext {
    /// A read that a follower has forwarded. `incarnation` identifies the follower's process, and `number`
    /// the read. With a `confirmation`, the request also counts as that follower's response to a heartbeat.
    /// The confirmation names the follower and its term, because the message has no term and may be forwarded
    /// again.
    Forwarded { incarnation: u64, number: u64, confirmation: Option<(NodeId, Term)> },
    /// A member that has lost entries asks the leader to forget what that member has acknowledged. The field
    /// is the number of the request.
    Recovery(u64),
    /// Asks for the end of the log, if the receiver has these incoming and outgoing voters. The response adds
    /// `last_term`.
    LogEndQuery { voters: [Vec<NodeId>; 2], request: u64, last_term: Option<Term> },
    /// A context from another implementation.
    Opaque(Context),
}

impl HeartbeatContext {
    pub(crate) fn encode(&self) -> Context {
        let mut out = Vec::new();
        match self {
            HeartbeatContext::Round { number, terms, synced } => {
                if let Some(index) = synced {
                    put(&mut out, SYNCED, [index.0]);
                }
                put(&mut out, b"", [*number]);
                if let Some(Terms { version, runs }) = terms {
                    put(&mut out, TERMS, [*version]);
                    for run in runs {
                        put(&mut out, b"", [run.term.0, run.first.0, run.empty, run.digest]);
                    }
                }
            }
            HeartbeatContext::Announcement(index) => put(&mut out, SYNCED, [index.0]),
            HeartbeatContext::Opaque(context) => return Context::clone(context),
        }
        out.into()
    }

    pub(crate) fn decode(context: &Context) -> HeartbeatContext {
        let rest = &mut &context[..];
        let synced = take(rest, SYNCED).map(|[index]| Index(index));
        let known = match take(rest, b"") {
            Some([number]) => Some(HeartbeatContext::Round { number, terms: take_terms(rest), synced }),
            None => synced.map(HeartbeatContext::Announcement),
        };
        known.filter(|_| rest.is_empty()).unwrap_or_else(|| HeartbeatContext::Opaque(Context::clone(context)))
    }
}

impl ReadContext {
    pub(crate) fn encode(&self) -> Context {
        let mut out = Vec::new();
        match self {
            ReadContext::Forwarded { incarnation, number, confirmation } => {
                put(&mut out, b"", [*incarnation, *number]);
                if let Some((requester, term)) = confirmation {
                    put(&mut out, CONFIRMS, [requester.0, term.0]);
                }
            }
            ReadContext::Recovery(request) => put(&mut out, RECOVERY, [*request]),
            ReadContext::LogEndQuery { voters, request, last_term } => {
                put(
                    &mut out,
                    LOG_END_QUERY,
                    voters.iter().flat_map(|side| side.iter().map(|id| id.0).chain([0])),
                );
                put(&mut out, RECOVERY, [*request]);
                put(&mut out, b"", last_term.map(|term| term.0));
            }
            ReadContext::Opaque(context) => return Context::clone(context),
        }
        out.into()
    }

    pub(crate) fn decode(context: &Context) -> ReadContext {
        let rest = &mut &context[..];
        take_read(rest)
            .filter(|_| rest.is_empty())
            .unwrap_or_else(|| ReadContext::Opaque(Context::clone(context)))
    }
}

fn take_read(rest: &mut &[u8]) -> Option<ReadContext> {
    if let Some([request]) = take(rest, RECOVERY) {
        return Some(ReadContext::Recovery(request));
    }
    if let Some([]) = take(rest, LOG_END_QUERY) {
        let voters = [take_voters(rest), take_voters(rest)];
        let [request] = take(rest, RECOVERY)?;
        return Some(ReadContext::LogEndQuery {
            voters,
            request,
            last_term: take(rest, b"").map(|[term]| Term(term)),
        });
    }
    let [incarnation, number] = take(rest, b"")?;
    let confirmation = take(rest, CONFIRMS).map(|[requester, term]| (NodeId(requester), Term(term)));
    Some(ReadContext::Forwarded { incarnation, number, confirmation })
}

fn take_voters(rest: &mut &[u8]) -> Vec<NodeId> {
    std::iter::from_fn(|| take(rest, b"")).map_while(|[id]| (id != 0).then_some(NodeId(id))).collect()
}

fn take_terms(rest: &mut &[u8]) -> Option<Terms> {
    let [version] = take(rest, TERMS)?;
    let runs = std::iter::from_fn(|| take(rest, b"")).map(|[term, first, empty, digest]| Run {
        term: Term(term),
        first: Index(first),
        empty,
        digest,
    });
    Some(Terms { version, runs: runs.collect() })
}

/// Removes a tag and `N` numbers from the start of `rest`, if all of them are there.
fn take<const N: usize>(rest: &mut &[u8], tag: &[u8]) -> Option<[u64; N]> {
    let mut after = rest.strip_prefix(tag)?;
    let mut numbers = [0; N];
    for number in &mut numbers {
        let (bytes, more) = after.split_first_chunk()?;
        (*number, after) = (u64::from_be_bytes(*bytes), more);
    }
    *rest = after;
    Some(numbers)
}

fn put(out: &mut Vec<u8>, tag: &[u8], numbers: impl IntoIterator<Item = u64>) {
    out.extend(tag.iter().copied().chain(numbers.into_iter().flat_map(u64::to_be_bytes)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each digit stands for a number of eight bytes.
    fn bytes(text: &str) -> Context {
        let expand = |byte: u8| match byte {
            b'0'..=b'9' => vec![0, 0, 0, 0, 0, 0, 0, byte - b'0'],
            _ => vec![byte],
        };
        text.bytes().flat_map(expand).collect()
    }

    fn beats() -> [(Context, HeartbeatContext); 7] {
        let run = Run { term: Term(3), first: Index(4), empty: 5, digest: 6 };
        let round = |synced: Option<u64>, runs: Option<usize>| HeartbeatContext::Round {
            number: 1,
            terms: runs.map(|runs| Terms { version: 2, runs: vec![run; runs] }),
            synced: synced.map(Index),
        };
        [
            (bytes(""), HeartbeatContext::Opaque(bytes(""))),
            (bytes("1"), round(None, None)),
            (bytes("1terms2"), round(None, Some(0))),
            (bytes("1terms234563456"), round(None, Some(2))),
            (bytes("synced7"), HeartbeatContext::Announcement(Index(7))),
            (bytes("synced71"), round(Some(7), None)),
            (bytes("synced71terms23456"), round(Some(7), Some(1))),
        ]
    }

    fn reads() -> [(Context, ReadContext); 5] {
        let forwarded = |confirmation| ReadContext::Forwarded { incarnation: 1, number: 2, confirmation };
        let query = |outgoing, last_term| ReadContext::LogEndQuery {
            voters: [vec![NodeId(1), NodeId(2)], outgoing],
            request: 5,
            last_term,
        };
        [
            (bytes("12"), forwarded(None)),
            (bytes("12confirms34"), forwarded(Some((NodeId(3), Term(4))))),
            (bytes("lost entries5"), ReadContext::Recovery(5)),
            (bytes("end of log1200lost entries5"), query(vec![], None)),
            (bytes("end of log12030lost entries56"), query(vec![NodeId(3)], Some(Term(6)))),
        ]
    }

    #[test]
    fn each_variant_has_its_released_bytes_and_decodes_as_no_other() {
        for (bytes, beat) in beats() {
            assert_eq!((&beat.encode(), &HeartbeatContext::decode(&bytes)), (&bytes, &beat));
            assert_eq!(ReadContext::decode(&bytes), ReadContext::Opaque(bytes));
        }
        for (bytes, read) in reads() {
            assert_eq!((&read.encode(), &ReadContext::decode(&bytes)), (&bytes, &read));
            assert_eq!(HeartbeatContext::decode(&bytes), HeartbeatContext::Opaque(bytes));
        }
    }

    #[test]
    fn decoding_loses_no_byte_of_a_shorter_or_longer_context() {
        for bytes in beats().map(|(bytes, _)| bytes).into_iter().chain(reads().map(|(bytes, _)| bytes)) {
            let twice = bytes.repeat(2);
            for context in (0..=twice.len()).map(|length| Context::from(&twice[..length])) {
                assert_eq!(HeartbeatContext::decode(&context).encode(), context);
                assert_eq!(ReadContext::decode(&context).encode(), context);
            }
        }
    }
}
