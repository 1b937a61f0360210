//! The `cairn` binary. Its code is in the library, for tests and fuzzers.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Memory is allocated in small pieces on several threads. With huge pages, the kernel would zero 2 MiB at
    // each first touch, which delays individual puts and doubles the memory use.
    platform::disable_huge_pages();
    // The first process of a container ignores signals that have no handler, so it installs handlers that
    // exit.
    if std::process::id() == 1 {
        ctl::default_signals::restore();
    }
    cairn::main()
}
