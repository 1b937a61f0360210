//! Prevents core files of a server: they would contain passwords, private keys and all values.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The environment variable that allows core files, for developers.
const ALLOW: &str = "CAIRN_CORE_FILES";

/// The limit at which Linux neither writes a core file nor pipes it to a program. A limit of 0 does not stop
/// the pipe.
const NO_CORE_LIMIT: u64 = 1;

/// Keeps the kernel from dumping the memory of this process.
pub(crate) fn forbid() {
    // The hard limit stays, so that `prlimit --core` can allow core files while the process runs.
    let Rlimit { maximum, .. } = getrlimit(Resource::Core);
    if std::env::var_os(ALLOW).is_some() {
        let _ = setrlimit(Resource::Core, Rlimit { current: maximum, maximum });
    } else if setrlimit(Resource::Core, Rlimit { current: Some(NO_CORE_LIMIT), maximum }).is_err() {
        // The hard limit is 0, so the limit cannot be set to 1. Marking the process as not dumpable is only
        // the fallback, since that also locks out debuggers and profilers.
        platform::forbid_dumps();
    }
}
