//! The commands that set up and change a cluster on machines with systemd: `init`, `cert` and `apply`.
//!
//! **Problem.** The right steps for a change depend on the state of the machines, and a wrong one can cost the quorum.
//!
//! **Idea.** One folder describes the cluster. `init` and `cert` change only that folder. `apply` observes the machines, and takes the
//! next step that a pure function derives from the folder and these facts. It records no steps, so running it again resumes it.
//!
//! | module | what it does |
//! |---|---|
//! | `apply` | makes the machines match the folder; begin at `apply/plan.rs` |
//! | `init` | changes the lists of machines, and renews certificates |
//! | `cert` | issues, records and revokes certificates |
//! | `folder` | reads the folder, and derives and checks each machine's files |
//! | `env_file` | reads settings by systemd's rules |
//! | `files` | finds, reads and writes local files |

#[macro_use(eprint, eprintln)]
extern crate tty;

mod apply;
mod cert;
mod env_file;
mod files;
mod folder;
mod init;

pub use self::apply::APPLY;
pub use cert::COMMANDS as CERT;
pub use init::INIT;

use tty::shell::quoted;
