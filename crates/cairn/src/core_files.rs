//! Prevents core files of a server: they would contain passwords, private keys and all values.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// With this variable, developers get core files.
const ALLOW: &str = "CAIRN_CORE_FILES";

/// The limit at which Linux neither writes a core file nor pipes it to a program. A limit of 0 does not stop the pipe.
const NONE: u64 = 1;

/// Keeps the kernel from dumping the memory of this process.
pub(crate) fn forbid() {
    // The hard limit stays, so that `prlimit --core` can allow core files while the process runs.
    let Rlimit { maximum, .. } = getrlimit(Resource::Core);
    if std::env::var_os(ALLOW).is_some() {
        let _ = setrlimit(Resource::Core, Rlimit { current: maximum, maximum });
    } else if setrlimit(Resource::Core, Rlimit { current: Some(NONE), maximum }).is_err() {
        // The hard limit is 0. This is not the first choice, since it also locks out debuggers and profilers.
        platform::forbid_dumps();
    }
}
