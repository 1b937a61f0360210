//! Flips one bit in the store or the WAL of a member and starts it. It has its complete state, or refuses
//! with the name of the file.
//!
//! `fbcf692/` has the files of a lone member of that release: 150 keys, a long value, deletions, a
//! compaction, leases, a user and a role. It was killed, and its last three writes are only in the WAL, whose
//! trailing zeros are left out.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, Instant};

use mvcc::HashKv;
use server::{Config, Member, Server};
use testkit::{Random, TIMEOUT};

const STORE: usize = 0;
const FILES: [&str; 2] = ["member/cairn.redb", "member/wal/0000000000000000-0000000000000000.wal"];

/// The contents of [`FILES`].
type Image = [Vec<u8>; 2];

/// The member's response to HashKV before it was killed.
const HASH: HashKv =
    HashKv { hash: 3_852_230_429, compact_revision: 100, revision: 157, is_ambiguous: false };

/// It has no applied index, because a leader appends entries of its own as time passes.
#[derive(Debug, PartialEq)]
struct State {
    keys: HashKv,
    /// The hash of all tables.
    tables: u32,
    term: u64,
}

fn released() -> Image {
    ["cairn.redb.gz", "wal.gz"].map(|name| {
        let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fbcf692").join(name);
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(fs::File::open(packed).unwrap()).read_to_end(&mut bytes).unwrap();
        bytes
    })
}

/// The same member after this release has run and stopped it.
fn stopped() -> Image {
    let directory = tempfile::tempdir().unwrap();
    start(directory.path(), &released()).unwrap();
    FILES.map(|name| fs::read(directory.path().join(name)).unwrap())
}

/// Starts a member from these files, reads all of its state, and stops it. An error is damage that it
/// reports.
fn start(directory: &Path, image: &Image) -> Result<State, String> {
    fs::create_dir_all(directory.join("member/wal")).unwrap();
    for (name, bytes) in FILES.iter().zip(image) {
        fs::write(directory.join(name), bytes).unwrap();
    }
    let (failures, failed) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::start(Config { no_fsync: true, ..Config::new(directory.to_owned()) }, failures);
    let server = server.map_err(|error| {
        assert!(error.is_damage(), "it would not be repaired: {error}");
        error.to_string()
    })?;
    let member = server.member();
    let is_current = || member.raft().is_leader() && member.raft().applied() == member.raft_status().last.0;
    let began = Instant::now();
    while failed.is_empty() && !is_current() {
        assert!(began.elapsed() < TIMEOUT, "the member neither applies its log nor fails");
        std::thread::sleep(Duration::from_micros(200));
    }
    let state = read(member).ok_or_else(|| member.damage().expect("a failed read is reported as damage"));
    server.stop();
    state
}

fn read(member: &Member) -> Option<State> {
    let keys = member.store().hash_kv(0).ok()?;
    let tables = member.backend().hash_tables().ok()?;
    Some(State { keys, tables, term: member.raft().term() })
}

/// An undamaged member, and its state.
struct Subject {
    image: Image,
    truth: State,
}

impl Subject {
    fn both() -> [Subject; 2] {
        [released(), stopped()].map(|image| {
            let truth = start(tempfile::tempdir().unwrap().path(), &image).unwrap();
            assert_eq!(truth.keys, HASH);
            Subject { image, truth }
        })
    }

    /// Returns whether the member refuses.
    fn flip(&self, file: usize, byte: usize, bit: u8) -> bool {
        let directory = tempfile::tempdir().unwrap();
        let mut image = self.image.clone();
        image[file][byte] ^= 1 << bit;
        let case = format!("bit {bit} of byte {byte} of {}", FILES[file]);
        let result = start(directory.path(), &image);
        match &result {
            Ok(state) => assert_eq!(*state, self.truth, "{case}"),
            Err(refusal) => assert!(refusal.contains(FILES[file]), "{case}: {refusal}"),
        }
        result.is_err()
    }
}

/// The suite `bit-flips` runs it with 5,000 new seeds.
#[test]
fn a_flipped_bit_leaves_the_complete_state_or_a_refusal_that_names_the_file() {
    let subjects = Subject::both();
    let mut refused = [0; 2];
    let sample = testkit::seeds::each(0..240, |seed| {
        let mut random = Random::new(seed);
        let subject = &subjects[random.below(2_usize)];
        let file = usize::from(random.one_in(4));
        let byte = random.below(subject.image[file].len());
        // The first bytes of a page say how many rows it has, and where they are.
        let byte = if file == STORE && random.one_in(2) { byte / 4096 * 4096 + byte % 16 } else { byte };
        refused[file] += u64::from(subject.flip(file, byte, random.below(8)));
    });
    sample.reached("refused databases", refused[STORE], 20);
    sample.reached("refused WALs", refused[1 - STORE], 20);
}

/// No checksum covers the first 32 bytes. The tenth says which commit is the last one.
#[test]
fn a_flipped_bit_in_the_header_of_the_store_is_harmless_or_refused() {
    for subject in Subject::both() {
        for (byte, bit) in (0..32).map(|byte| (byte, byte as u8 % 8)).chain((0..8).map(|bit| (9, bit))) {
            subject.flip(STORE, byte, bit);
        }
    }
}
