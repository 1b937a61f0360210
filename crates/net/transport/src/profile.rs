//! `/debug/pprof/`: profiles of this process, in the format of Go's `pprof`.
//!
//! While a profile is being made, a timer interrupts the running thread a hundred times a second of CPU time,
//! and its stack is counted. The stack of a thread that is in the C library, where all system calls are made,
//! cannot be unwound safely, so such samples are lost. To make up for that, the CPU time that the kernel
//! reports for each thread is compared with the thread's samples. The difference appears as an artificial
//! stack below the thread's name.
//!
//! The crate `pprof` needs memory and a temporary file to sample stacks. If either is lacking, a profile has
//! only the artificial stacks, and a comment with the reason.
//!
//! Go's other profiles are about its runtime (goroutines, heap, scheduler), and their paths return "not
//! implemented".

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::hash::Hash;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderValue, Response, StatusCode, header};
use pprof::{ProfilerGuard, ProfilerGuardBuilder, Report};
use prost::Message as _;

use crate::thread_times::{ENDED, ThreadTimes, Times};
use go_compat::page::{TEXT, error, not_found, reply};

/// The path of the profiles.
pub const PREFIX: &str = "/debug/pprof";

/// Samples per second of CPU time (Go's number).
const FREQUENCY: i32 = 100;

/// The default length of a profile (Go's number), and the longest.
const DEFAULT_LENGTH: Duration = Duration::from_secs(30);
const MAX_LENGTH: Duration = Duration::from_secs(3600);

/// Profiles that only Go has.
const GO_ONLY_PROFILES: [&str; 8] =
    ["allocs", "block", "goroutine", "heap", "mutex", "symbol", "threadcreate", "trace"];

/// Whether a profile is being made. The process has only one profiling timer, so profiles cannot overlap.
static IS_PROFILING: AtomicBool = AtomicBool::new(false);

/// The bytes that the next profile must allocate to sample stacks. The first profile needs two fixed-size
/// tables in `pprof`, and the names of functions. One table and the names are never freed, so later profiles
/// need half as much.
static STACK_BYTES: AtomicUsize = AtomicUsize::new(FIRST_STACK_BYTES);
const FIRST_STACK_BYTES: usize = 200 << 20;

/// Serves a request for a profile. `path` is the part after [`PREFIX`]. A profile may allocate `spare_bytes`
/// bytes, or half of the system's memory limit if that is `None`.
pub async fn serve(path: &str, seconds: Option<&str>, spare_bytes: Option<usize>) -> Response<Bytes> {
    match path {
        "" | "/" => index(),
        "/cmdline" => reply(StatusCode::OK, TEXT, api::secrets::own_command_line().join("\0")),
        "/profile" => cpu(length(seconds), spare_bytes).await,
        other if GO_ONLY_PROFILES.contains(&other.trim_start_matches('/')) => error(
            StatusCode::NOT_IMPLEMENTED,
            "This profile is not supported, because Cairn has no Go runtime. Available profiles: profile, \
             cmdline.",
        ),
        _ => not_found(),
    }
}

/// The duration of a profile, from the query parameter `seconds`.
fn length(seconds: Option<&str>) -> Duration {
    let seconds = seconds.and_then(|seconds| seconds.parse().ok()).filter(|seconds| *seconds > 0);
    seconds.map_or(DEFAULT_LENGTH, Duration::from_secs).min(MAX_LENGTH)
}

fn index() -> Response<Bytes> {
    let mut page = String::from("<html><head><title>/debug/pprof/</title></head><body>\n");
    for (name, what) in [
        ("profile?seconds=30", "CPU profile for the given number of seconds"),
        ("cmdline", "the command line of the process"),
    ] {
        let _ = writeln!(page, "<p><a href=\"{name}\">{name}</a>: {what}</p>");
    }
    page.push_str("</body></html>\n");
    reply(StatusCode::OK, "text/html; charset=utf-8", page)
}

/// The one profile that is being made.
struct RunningProfile {
    /// The sampler, or the reason why stacks cannot be sampled.
    guard: Result<ProfilerGuard<'static>, String>,
    _exclusive: Exclusive,
}

impl RunningProfile {
    fn profile(self, used: BTreeMap<String, Times>) -> Result<Profile, String> {
        match &self.guard {
            Ok(guard) => Ok(profile(&guard.report().build().map_err(|failure| failure.to_string())?, used)),
            Err(reason) => {
                tracing::warn!(reason, "the CPU profile has no call stacks");
                let mut profile = profile_of_stacks(unsampled(used, std::iter::empty(), "user code"));
                profile.comment.push(profile.string_table.len() as i64);
                profile.string_table.push(format!("No call stacks: {reason}"));
                Ok(profile)
            }
        }
    }
}

/// Holds [`IS_PROFILING`] until it is dropped, so that only one profile is made at a time.
struct Exclusive;

impl Exclusive {
    fn take() -> Option<Self> {
        IS_PROFILING
            .compare_exchange(false, true, Ordering::Acquire, Ordering::Relaxed)
            .is_ok()
            .then_some(Self)
    }
}

impl Drop for Exclusive {
    fn drop(&mut self) {
        IS_PROFILING.store(false, Ordering::Release);
    }
}

/// Starts to count stacks, or returns why that is not possible.
fn sample_stacks(spare_bytes: Option<usize>) -> Result<ProfilerGuard<'static>, String> {
    let needed = STACK_BYTES.load(Ordering::Relaxed);
    let spare_bytes = spare_bytes.or_else(|| Some(admission::Machine::detect().memory? / 2));
    if let Some(spare_bytes) = spare_bytes.filter(|spare_bytes| *spare_bytes < needed) {
        return Err(format!(
            "sampling call stacks needs {} MiB, but the memory limit leaves only {} MiB",
            needed >> 20,
            spare_bytes >> 20
        ));
    }
    // Check for a temporary directory first, because `pprof` never retries after it has failed to create its
    // file.
    tempfile::tempfile()
        .map_err(|error| format!("sampling call stacks needs a writable directory in TMPDIR: {error}"))?;
    STACK_BYTES.store(FIRST_STACK_BYTES / 2, Ordering::Relaxed);
    // Skip samples in these libraries: they take part in unwinding, so a stack inside them cannot be unwound
    // safely.
    let builder = ProfilerGuardBuilder::default().blocklist(&["libc", "libgcc", "pthread", "vdso"]);
    builder.frequency(FREQUENCY).build().map_err(|failure| failure.to_string())
}

/// Makes a profile of the CPU time. It is canceled if the client disconnects.
async fn cpu(length: Duration, spare_bytes: Option<usize>) -> Response<Bytes> {
    let refused = |why: &str| {
        error(StatusCode::INTERNAL_SERVER_ERROR, &format!("Could not enable CPU profiling: {why}"))
    };
    let Some(exclusive) = Exclusive::take() else { return refused("cpu profiling already in use") };
    let running = RunningProfile { guard: sample_stacks(spare_bytes), _exclusive: exclusive };
    let began = SystemTime::now();
    let before = ThreadTimes::now();
    tokio::time::sleep(length).await;
    let used = ThreadTimes::now().since(&before);
    // Looking up names in the debugging information is slow.
    let made = tokio::task::spawn_blocking(move || {
        let profile = running.profile(used)?;
        let time_nanos = nanos(began.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        compressed(&Profile { time_nanos, duration_nanos: nanos(length), ..profile })
            .map_err(|failure| failure.to_string())
    });
    match made.await {
        Ok(Ok(bytes)) => {
            let mut response = reply(StatusCode::OK, "application/octet-stream", bytes);
            let name = HeaderValue::from_static("attachment; filename=\"profile\"");
            response.headers_mut().insert(header::CONTENT_DISPOSITION, name);
            response
        }
        Ok(Err(why)) => refused(&why),
        Err(_) => refused("the profiler was interrupted"),
    }
}

fn compressed(profile: &Profile) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&profile.encode_to_vec())?;
    encoder.finish()
}

/// Gives each different value a number.
struct Numbered<T>(HashMap<T, usize>);

impl<T: Eq + Hash> Numbered<T> {
    fn new() -> Self {
        Self(HashMap::new())
    }

    /// The number of a value, from 0 on.
    fn of(&mut self, value: T) -> usize {
        let next = self.0.len();
        *self.0.entry(value).or_insert(next)
    }

    fn in_order(self) -> Vec<T> {
        let mut values: Vec<(T, usize)> = self.0.into_iter().collect();
        values.sort_by_key(|(_, number)| *number);
        values.into_iter().map(|(value, _)| value).collect()
    }
}

/// Builds a profile from the sampled stacks in `report`, and from artificial stacks for the CPU time that no
/// sample shows.
fn profile(report: &Report, used: BTreeMap<String, Times>) -> Profile {
    let sampled = report.data.iter().map(|(frames, count)| (frames.thread_name.as_str(), *count as i64));
    let unsampled = unsampled(used, sampled, "C library");
    let stacks = report.data.iter().map(|(frames, count)| {
        let frames = frames.frames.iter().map(|inlined| {
            let line = |symbol: &pprof::Symbol| SourceLine {
                function: symbol.name(),
                file: symbol.filename().into_owned(),
                line: symbol.lineno().into(),
            };
            inlined.iter().map(line).collect()
        });
        (frames.collect(), *count as i64)
    });
    profile_of_stacks(stacks.chain(unsampled).collect())
}

/// A stack and its count. The innermost frame comes first, and in a frame the innermost inlined function.
type Stack = (Vec<Vec<SourceLine>>, i64);

/// Makes artificial stacks for the CPU time that threads have `used` but that no sample shows. That time is
/// attributed to system calls, up to the thread's system time, and the remainder to a frame whose name is the
/// parameter `rest`. `sampled` has the names of threads and the counts of their samples.
fn unsampled<'a>(
    used: BTreeMap<String, Times>,
    sampled: impl Iterator<Item = (&'a str, i64)>,
    rest: &str,
) -> Vec<Stack> {
    let mut counts: HashMap<&str, i64> = HashMap::new();
    for (thread, count) in sampled {
        // Threads that have exited meanwhile have no times of their own. They share the name `ENDED`.
        let thread = if used.contains_key(thread) { thread } else { ENDED };
        *counts.entry(thread).or_default() += count;
    }
    let samples = |time: Duration| (time.as_secs_f64() * f64::from(FREQUENCY)).round() as i64;
    let stacks = used.iter().flat_map(|(thread, times)| {
        let system = samples(times.system);
        let missing = samples(times.user) + system - counts.get(thread.as_str()).unwrap_or(&0);
        let system = system.min(missing);
        let frame = |function: String| vec![SourceLine { function, file: String::new(), line: 0 }];
        [("system calls", system), (rest, missing - system)]
            .map(|(place, count)| (vec![frame(place.to_owned()), frame(format!("thread {thread}"))], count))
    });
    stacks.filter(|(_, count)| *count > 0).collect()
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// A line of a source file.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SourceLine {
    function: String,
    file: String,
    line: i64,
}

/// A profile of stacks and their counts.
fn profile_of_stacks(stacks: Vec<Stack>) -> Profile {
    let mut strings = Numbered::new();
    // The format requires the empty string first.
    strings.of(String::new());
    let mut functions = Numbered::new();
    let mut locations = Numbered::new();
    let period = 1_000_000_000 / i64::from(FREQUENCY);
    let samples = stacks.into_iter().map(|(frames, count)| {
        let location_id = frames.into_iter().map(|frame| locations.of(frame) as u64 + 1).collect();
        Sample { location_id, value: vec![count, count.saturating_mul(period)] }
    });
    let sample = samples.collect();
    let location = locations.in_order().into_iter().zip(1..).map(|(frame, id)| {
        let line = frame.into_iter().map(|SourceLine { function, file, line }| {
            let function = (strings.of(function) as i64, strings.of(file) as i64);
            Line { function_id: functions.of(function) as u64 + 1, line }
        });
        Location { id, line: line.collect() }
    });
    let location = location.collect();
    let function = functions.in_order().into_iter().zip(1..).map(|((name, filename), id)| Function {
        id,
        name,
        system_name: name,
        filename,
    });
    let function = function.collect();
    let mut kind = |kind: &str, unit: &str| ValueType {
        r#type: strings.of(kind.to_owned()) as i64,
        unit: strings.of(unit.to_owned()) as i64,
    };
    let samples = kind("samples", "count");
    let cpu = kind("cpu", "nanoseconds");
    Profile {
        sample_type: vec![samples, cpu],
        sample,
        location,
        function,
        string_table: strings.in_order(),
        period_type: Some(cpu),
        period,
        ..Profile::default()
    }
}

// The messages of perftools.profiles, with the fields that are used here.

#[derive(Clone, PartialEq, prost::Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
    #[prost(int64, repeated, tag = "13")]
    comment: Vec<i64>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    r#type: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    value: Vec<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
    #[prost(int64, tag = "2")]
    line: i64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "3")]
    system_name: i64,
    #[prost(int64, tag = "4")]
    filename: i64,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Read as _;
    use std::sync::Arc;

    use super::*;

    fn place(function: &str) -> SourceLine {
        SourceLine { function: function.to_owned(), file: "a.rs".to_owned(), line: 7 }
    }

    #[test]
    fn frames_of_two_stacks_are_written_once() {
        let outer = vec![place("outer")];
        let inner = vec![place("inlined"), place("inner")];
        let profile = profile_of_stacks(vec![(vec![inner, outer.clone()], 3), (vec![outer], 1)]);
        assert_eq!((profile.location.len(), profile.function.len()), (2, 3));
        assert_eq!(profile.string_table[0], "");
        let name = |function: &Function| profile.string_table[function.name as usize].as_str();
        let stack: Vec<Vec<&str>> = profile.sample[0]
            .location_id
            .iter()
            .map(|id| profile.location.iter().find(|location| location.id == *id).unwrap())
            .map(|location| {
                let of = |line: &Line| profile.function.iter().find(|f| f.id == line.function_id).unwrap();
                location.line.iter().map(|line| name(of(line))).collect()
            })
            .collect();
        assert_eq!(stack, [vec!["inlined", "inner"], vec!["outer"]]);
        assert_eq!(profile.sample[0].value, [3, 30_000_000]);
        let kind = |kind: &ValueType| profile.string_table[kind.r#type as usize].as_str();
        assert_eq!(profile.sample_type.iter().map(kind).collect::<Vec<_>>(), ["samples", "cpu"]);
    }

    #[test]
    fn the_profile_length_defaults_to_gos() {
        assert_eq!(length(Some("2")), Duration::from_secs(2));
        assert_eq!(length(Some("99999999")), MAX_LENGTH);
        for odd in [None, Some("0"), Some("-1"), Some("x")] {
            assert_eq!(length(odd), DEFAULT_LENGTH);
        }
    }

    /// The functions by which a thread spends its time, the innermost first, with the number of samples.
    fn stacks(profile: &Profile) -> Vec<(Vec<&str>, i64)> {
        let name = |line: &Line| {
            let function = profile.function.iter().find(|function| function.id == line.function_id).unwrap();
            profile.string_table[function.name as usize].as_str()
        };
        let frames = |sample: &Sample| {
            let ids = sample.location_id.iter();
            let locations =
                ids.map(|id| profile.location.iter().find(|location| location.id == *id).unwrap());
            locations.flat_map(|location| location.line.iter().map(name)).collect()
        };
        profile.sample.iter().map(|sample| (frames(sample), sample.value[0])).collect()
    }

    #[test]
    fn time_without_stacks_is_shown_below_its_thread() {
        let times =
            |user, system| Times { user: Duration::from_millis(user), system: Duration::from_millis(system) };
        let used = [("apply", times(500, 300)), ("log", times(10, 700)), (ENDED, times(40, 0))];
        let used = used.map(|(name, times)| (name.to_owned(), times)).into();
        // Some stacks were taken as the kernel returned from a fault, and some are of threads that have
        // ended.
        let sampled = [("apply", 40), ("apply", 13), ("log", 90), ("copy", 3)];
        let profile = profile_of_stacks(unsampled(used, sampled.into_iter(), "C library"));
        assert_eq!(
            stacks(&profile),
            [(vec!["system calls", "thread apply"], 27), (vec!["C library", "thread ended"], 1),]
        );
    }

    #[test]
    fn a_profile_has_the_functions_that_were_running() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let until_stopped = |name: &str, mut work: Box<dyn FnMut() + Send>| {
            let stop = Arc::clone(&stop);
            let run = move || {
                while !stop.load(Ordering::Relaxed) {
                    work();
                }
            };
            std::thread::Builder::new().name(name.to_owned()).spawn(run).unwrap()
        };
        let busy = until_stopped("computes", Box::new(spin_for_the_profile));
        let mut zeros = std::fs::File::open("/dev/zero").unwrap();
        let mut room = vec![0; 1 << 20];
        let in_kernel = until_stopped("reads", Box::new(move || zeros.read_exact(&mut room).unwrap()));
        let request = |spare_bytes| serve("/profile", Some("1"), Some(spare_bytes));
        let small = runtime.block_on(request(80 << 20));
        let (first, second) = runtime.block_on(async { tokio::join!(request(1 << 30), request(1 << 30)) });
        stop.store(true, Ordering::Relaxed);
        busy.join().unwrap();
        in_kernel.join().unwrap();
        assert_eq!((first.status(), second.status()), (StatusCode::OK, StatusCode::INTERNAL_SERVER_ERROR));
        let [small, profile] = [small, first].map(|response| {
            let mut bytes = Vec::new();
            flate2::read::GzDecoder::new(&response.body()[..]).read_to_end(&mut bytes).unwrap();
            Profile::decode(bytes.as_slice()).unwrap()
        });
        assert!(stacks(&small).iter().any(|(stack, _)| stack == &["user code", "thread computes"]));
        assert!(
            small.string_table[small.comment[0] as usize].ends_with("the memory limit leaves only 80 MiB")
        );
        let stacks = stacks(&profile);
        let spins = |stack: &[&str]| stack.iter().any(|name| name.contains("spin_for_the_profile"));
        assert!(stacks.iter().any(|(stack, _)| spins(stack)), "{stacks:?}");
        let of_calls = |stack: &[&str]| stack == ["system calls", "thread reads"];
        assert!(stacks.iter().any(|(stack, _)| of_calls(stack)), "{stacks:?}");
    }

    #[inline(never)]
    fn spin_for_the_profile() {
        std::hint::black_box((0..1000_u64).fold(0, |sum: u64, n| sum.wrapping_mul(31).wrapping_add(n)));
    }

    #[test]
    fn profiles_of_go_are_not_implemented() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let status = |path| runtime.block_on(serve(path, None, None)).status();
        assert_eq!(status("/heap"), StatusCode::NOT_IMPLEMENTED);
        assert_eq!(status("/guess"), StatusCode::NOT_FOUND);
        assert_eq!((status(""), status("/cmdline")), (StatusCode::OK, StatusCode::OK));
    }
}
