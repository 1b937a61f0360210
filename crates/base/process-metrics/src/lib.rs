//! Prometheus' standard metrics of the process, read from `/proc`. On a system without `/proc`, most are
//! absent.
//!
//! The feature `process` of the crate `prometheus` is not used, because it lacks the network and memory-limit
//! metrics, and counts CPU time in whole seconds.
#![forbid(unsafe_code)]

use std::fs;

use prometheus::{Counter, Gauge, Registry};

/// Registers every available metric with its current value. The values are not updated afterwards.
///
/// # Panics
/// The registry has metrics with these names.
pub fn register(registry: &Registry) {
    let register_gauge = |name: &str, help: &str, value: f64| {
        let gauge = Gauge::new(name, help).expect("a valid metric name");
        gauge.set(value);
        registry.register(Box::new(gauge)).expect("a metric name used once");
    };
    let register_counter = |name: &str, help: &str, value: f64| {
        let counter = Counter::new(name, help).expect("a valid metric name");
        counter.inc_by(value);
        registry.register(Box::new(counter)).expect("a metric name used once");
    };
    if let Some(stat) = fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(Stat::parse) {
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        register_counter(
            "process_cpu_seconds_total",
            "Total user and system CPU time, in seconds.",
            stat.cpu_ticks as f64 / ticks_per_second,
        );
        register_gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size, in bytes.",
            stat.virtual_bytes as f64,
        );
        let resident = stat.resident_pages as f64 * rustix::param::page_size() as f64;
        register_gauge("process_resident_memory_bytes", "Resident memory size, in bytes.", resident);
        if let Some(boot) = boot_time() {
            register_gauge(
                "process_start_time_seconds",
                "Start time of the process, in seconds since the Unix epoch.",
                boot + stat.start_ticks as f64 / ticks_per_second,
            );
        }
    }
    // An unlimited address space is reported as `u64::MAX`, as in Prometheus' Go client.
    let memory_limit = rustix::process::getrlimit(rustix::process::Resource::As).current.unwrap_or(u64::MAX);
    register_gauge(
        "process_virtual_memory_max_bytes",
        "Limit of virtual memory, in bytes.",
        memory_limit as f64,
    );
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        let open = open.count() as f64;
        register_gauge("process_open_fds", "Open file descriptors.", open);
        register_gauge("os_fd_used", "Open file descriptors.", open);
    }
    if let Some((received, sent)) =
        fs::read_to_string("/proc/self/net/netstat").ok().as_deref().and_then(octets)
    {
        register_counter(
            "process_network_receive_bytes_total",
            "Bytes received over IP by all processes in this network namespace.",
            received,
        );
        register_counter(
            "process_network_transmit_bytes_total",
            "Bytes sent over IP by all processes in this network namespace.",
            sent,
        );
    }
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        register_gauge("process_max_fds", "Maximum number of open file descriptors.", limit as f64);
        register_gauge("os_fd_limit", "Maximum number of open file descriptors.", limit as f64);
    }
}

/// The received and sent bytes over IP, of the whole network namespace, as in Go's client.
fn octets(netstat: &str) -> Option<(f64, f64)> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let names = lines.next()?.split(' ');
    let values = lines.next()?.split(' ');
    let columns: Vec<(&str, &str)> = names.zip(values).collect();
    let value = |name: &str| columns.iter().find(|(column, _)| *column == name)?.1.parse().ok();
    Some((value("InOctets")?, value("OutOctets")?))
}

/// The fields of `/proc/self/stat` that the metrics need.
struct Stat {
    cpu_ticks: u64,
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl Stat {
    /// Parses the fields after the command's name, which may contain blanks and parentheses.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        // The indexes count from the field after the name: 11 and 12 are the user and the system time.
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        Some(Self {
            cpu_ticks: number(11)? + number(12)?,
            start_ticks: number(19)?,
            virtual_bytes: number(20)?,
            resident_pages: number(21)?,
        })
    }
}

fn boot_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{Stat, octets};

    #[test]
    fn netstat_octets_are_found_by_column_name() {
        let text = "TcpExt: A InOctets\nTcpExt: 1 2\nIpExt: InPkts InOctets OutOctets\nIpExt: 3 40 50\n";
        assert_eq!(octets(text), Some((40.0, 50.0)));
        assert_eq!(octets("TcpExt: A\nTcpExt: 1\n"), None);
    }

    #[test]
    fn a_command_with_blanks_and_parentheses_does_not_shift_the_fields() {
        let line = "7 (a) b) S 1 7 7 0 -1 4 100 0 0 0 30 12 0 0 20 0 9 0 555 8192 3 18446744073709551615";
        let stat = Stat::parse(line).expect("a well-formed line");
        assert_eq!((stat.cpu_ticks, stat.start_ticks), (42, 555));
        assert_eq!((stat.virtual_bytes, stat.resident_pages), (8192, 3));
    }
}
