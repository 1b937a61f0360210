//! The network and the disks that the driver imitates. `benches/README.md` says what they leave out.

use std::time::Duration;

use serde_json::{Value, json};
use testkit::{Distance, Launch};

/// The default of both servers.
const HEARTBEAT: Duration = Duration::from_millis(100);

/// The default is this machine as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conditions {
    /// Between any two servers. Clients stay on loopback.
    pub(crate) distance: Option<Distance>,
    /// What each `fsync` and `fdatasync` takes in addition.
    pub(crate) sync_time: Duration,
}

impl Conditions {
    /// Gives a server the timeouts for the distance, and slows its syncs.
    pub(crate) fn apply(&self, mut launch: Launch) -> Launch {
        launch
            .arguments
            .splice(..0, self.distance.iter().flat_map(|distance| distance.timeout_flags(HEARTBEAT)));
        if self.sync_time.is_zero() {
            return launch;
        }
        // Go makes its own system calls, so a preloaded library would not reach etcd.
        let inject = format!("--inject=fsync,fdatasync:delay_exit={}us", self.sync_time.as_micros());
        // strace stops a new thread at every call until its first traced one. Threads begin with one of the
        // last two.
        let trace = "--trace=fsync,fdatasync,set_robust_list,sigaltstack";
        // With `--daemonize`, the server keeps the process ID that the driver measures and signals.
        launch.through(
            "strace",
            &["--daemonize", "--follow-forks", "--seccomp-bpf", "--output=/dev/null", trace, &inject],
        )
    }

    /// The time after which the first request to a server is sent again.
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_secs(1) + 4 * (self.round_trip() + self.sync_time)
    }

    /// Lines for the head of the report.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        if let Some(distance) = &self.distance {
            let rate = distance.bits_per_second.map(|rate| format!(" and {} Mbit/s", rate as f64 / 1e6));
            text += &format!(
                "between servers: a round trip of {:?}{}; clients are local\n",
                self.round_trip(),
                rate.unwrap_or_default()
            );
        }
        if !self.sync_time.is_zero() {
            text += &format!("each sync takes {:?} longer\n", self.sync_time);
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "round_trip_seconds": self.round_trip().as_secs_f64(),
            "bits_per_second": self.distance.as_ref().and_then(|distance| distance.bits_per_second),
            "sync_seconds": self.sync_time.as_secs_f64(),
        })
    }

    fn round_trip(&self) -> Duration {
        self.distance.as_ref().map_or(Duration::ZERO, Distance::longest)
    }
}
