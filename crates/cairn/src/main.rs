//! The `cairn` binary. Its code is in the library, for tests and fuzzers.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Memory is allocated in small pieces on several threads. With huge pages, the kernel would zero two mebibytes
    // for each first touch, which costs single puts time and doubles the memory.
    platform::disable_huge_pages();
    if std::process::id() == 1 {
        ctl::default_signals::restore();
    }
    cairn::main()
}
