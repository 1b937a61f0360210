//! Determines the memory limit of the process (`--memory-limit`), and divides it among buffers and caches.

use std::path::Path;

use serde::Deserialize;

const MIB: usize = 1 << 20;

/// The smallest limit under which a member can work.
const MIN_LIMIT: usize = 64 * MIB;

/// The value of `--memory-limit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum MemoryLimit {
    /// Nine tenths of the [`system_limit`], but at least 64 MiB. It is 2 GiB if the system's limit is
    /// unknown.
    #[default]
    Auto,
    /// A fixed number of bytes.
    Bytes(usize),
    /// No limit: work in flight never waits for memory.
    Off,
}

impl TryFrom<String> for MemoryLimit {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match (text.trim(), go_compat::size::parse(text.trim()).and_then(|bytes| usize::try_from(bytes).ok()))
        {
            ("auto", _) => Ok(MemoryLimit::Auto),
            ("off", _) => Ok(MemoryLimit::Off),
            (_, Some(bytes)) if bytes >= MIN_LIMIT => Ok(MemoryLimit::Bytes(bytes)),
            (_, Some(_)) => Err(format!("--memory-limit must be at least 64MiB (set to {text:?})")),
            (_, None) => Err(format!(
                "--memory-limit must be auto, off, or a size such as 512MiB or 2GiB (set to {text:?})"
            )),
        }
    }
}

impl MemoryLimit {
    /// The limit in bytes. `read` returns the contents of a file of the system.
    pub fn bytes(self, read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
        match self {
            // The remaining tenth is for the kernel: sockets, page tables, and pages that wait for the disk.
            MemoryLimit::Auto => {
                Some(system_limit(read).map_or(2048 * MIB, |limit| limit / 10 * 9).max(MIN_LIMIT))
            }
            MemoryLimit::Bytes(bytes) => Some(bytes),
            MemoryLimit::Off => None,
        }
    }
}

/// The lowest of the machine's memory and the memory limits of the cgroups (v1 or v2) that this process is
/// in.
pub fn system_limit(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB"));
    let machine = total.and_then(|kib| kib.parse::<usize>().ok()?.checked_mul(1024));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    groups.lines().filter_map(|line| group_limit(line, &read)).chain(machine).min()
}

/// The lowest memory limit of the cgroup in a line of `/proc/self/cgroup`, and of all its ancestors. A
/// container may see its own cgroup as the root. In that case only cgroup v1 shows the ancestors' limit, in
/// `memory.stat`.
fn group_limit(line: &str, read: &dyn Fn(&Path) -> Option<String>) -> Option<usize> {
    let (root, names, stat, group): (_, &[&str], _, _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        // A line of cgroup v2 has no controllers. In v1, only the line of the memory controller matters.
        [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], None, group),
        [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], Some("memory.stat"), group)
        }
        _ => return None,
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let files =
        |name: &'static str| groups.filter_map(move |group| read(&Path::new(root).join(group).join(name)));
    // Read only the innermost cgroup's `memory.stat`: for an outer one, the kernel would sum the statistics
    // of all its descendants.
    let stat = stat.and_then(|name| files(name).next()).unwrap_or_default();
    let inherited = stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    let limits = names.iter().flat_map(|name| files(name)).chain(inherited.map(str::to_owned));
    // An unset limit has no effect: v2's "max" does not parse, and v1's value exceeds the memory of any
    // machine.
    limits.filter_map(|limit| limit.trim().parse().ok()).min()
}

/// The division of a memory limit, in bytes. The rest is for the index, leases and connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The memory that is planned for requests and responses. Together they may use all free memory, but a
    /// single decoded request only this much.
    pub in_flight: usize,
    /// Applied changes that are not flushed.
    pub write_buffer: usize,
    /// The Raft log in memory, and the messages that wait for other members. A replica has neither, and uses
    /// this share for the entries that it requests ahead.
    pub log: usize,
    /// redb's page cache. Puts fill it with the pages that they write, so every busy member uses all of it.
    /// Other pages are read from the system's file cache. The maximum of 32 MiB for this share was chosen by
    /// measuring lists of 500 small keys: 16 MiB costs a fifth more CPU time, and 64 MiB saves none.
    pub cache: usize,
    /// The cache for reads of single keys. It and `cache` together get 1/32 of the limit, up to 64 MiB, and
    /// `cache` takes the first 32 MiB of that.
    pub records: usize,
    /// Events that wait for watchers.
    pub events: usize,
}

impl Shares {
    /// Divides a limit; `None` is no limit. Each share has a maximum, because more memory would make nothing
    /// faster.
    pub fn of(limit: Option<usize>) -> Shares {
        // A share is `1/part` of the limit, and at most `most` bytes.
        let share = |part: usize, most: usize| limit.map_or(most, |limit| most.min(limit / part));
        // Without a memory limit, `in_flight` has no maximum either.
        let unlimited_or = |most: usize| if limit.is_some() { most } else { usize::MAX / 4 };
        Shares {
            in_flight: share(4, unlimited_or(384 * MIB)),
            write_buffer: share(16, 128 * MIB),
            log: share(16, 64 * MIB),
            cache: share(32, 32 * MIB),
            records: share(32, 64 * MIB) - share(32, 32 * MIB),
            events: share(32, 256 * MIB),
        }
    }

    /// A memory limit that leaves `state` bytes for the index, leases and connections. The shares take at
    /// most half of a limit, and never more than the sum of their maxima.
    pub fn limit_for(state: usize) -> usize {
        let most = Shares::of(Some(usize::MAX));
        state
            + state
                .min(most.in_flight + most.write_buffer + most.log + most.cache + most.records + most.events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_parse_with_binary_and_decimal_units() {
        let read = |text: &str| MemoryLimit::try_from(text.to_owned());
        for (text, bytes) in [
            ("256MiB", 256 * MIB),
            ("256Mi", 256 * MIB),
            ("1.5 GiB", 1536 * MIB),
            ("2g", 2_000_000_000),
            ("100000000", 100_000_000),
        ] {
            assert_eq!(read(text), Ok(MemoryLimit::Bytes(bytes)), "{text}");
        }
        assert_eq!((read("auto"), read("off")), (Ok(MemoryLimit::Auto), Ok(MemoryLimit::Off)));
        for text in ["", "512", "0", "-1GiB", "1,5GiB", "GiB", "2 gigs", "80%"] {
            assert!(read(text).is_err_and(|error| error.starts_with("--memory-limit must be")), "{text}");
        }
    }

    #[test]
    fn the_lowest_limit_of_the_groups_and_the_machine_applies() {
        let limit = |files: &[(&str, &str)]| {
            system_limit(|path| match path.to_str()? {
                "/proc/meminfo" => Some("MemFree: 1 kB\nMemTotal:    8000 kB\n".to_owned()),
                _ => files
                    .iter()
                    .find(|(name, _)| Path::new(name) == path)
                    .map(|(_, text)| format!("{text}\n")),
            })
        };
        assert_eq!(limit(&[]), Some(8_192_000));
        let v2 = [
            ("/proc/self/cgroup", "0::/pods/one"),
            ("/sys/fs/cgroup/pods/one/memory.max", "max"),
            ("/sys/fs/cgroup/pods/memory.max", "5000"),
            ("/sys/fs/cgroup/pods/other/memory.max", "1"),
        ];
        assert_eq!(limit(&v2), Some(5_000));
        let v1 = ("/proc/self/cgroup", "5:cpu:/a\n4:memory,hugetlb:/docker/abc");
        assert_eq!(limit(&[v1, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "7000")]), Some(7_000));
        assert_eq!(
            limit(&[v1, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712")]),
            Some(8_192_000)
        );
    }

    #[test]
    fn the_recommended_limit_leaves_room_for_the_state() {
        for state in [32 * MIB, 100 * MIB, 900 * MIB, 5_000 * MIB] {
            let limit = Shares::limit_for(state);
            let Shares { in_flight, write_buffer, log, cache, records, events } = Shares::of(Some(limit));
            assert!(state + in_flight + write_buffer + log + cache + records + events <= limit, "{state}");
        }
    }
}
