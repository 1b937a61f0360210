//! The commands that set up and change a cluster on machines with systemd: `init`, `cert` and `apply`.
//!
//! **Problem.** The right steps for a change depend on the state of the machines, and a wrong one can cost
//! the quorum.
//!
//! **Idea.** One directory, the *cluster folder* or just *the folder*, describes the cluster. `init` and
//! `cert` change only that folder. `apply` observes the machines, and performs the next step that a pure
//! function derives from the folder and these observations. `apply` need not record its steps: after an
//! interruption, another run continues from the state that it observes.
//!
//! **Terms.**
//!
//! - A *machine* is identified by its *host*, a DNS name or an IP address. It is *listed* if the folder has
//!   it as a member or a standby. A *standby* is a replica that copies the cluster without being a member, so
//!   that it can be promoted. A *removed* machine was taken off the folder's lists. A removed machine is
//!   *absent* if it has left the cluster, but its service is not disabled yet because the machine was
//!   unreachable. The folder's *history* remembers the removed and the absent machines, and the digests of
//!   the files that were written for each machine.
//! - The *goal* is what the folder and the command line want. The *facts* are what `apply` has observed over
//!   SSH and at the client ports.
//! - The *settings* are the variables in a machine's `cairn.env`. They derive from the folder's
//!   `cluster.env`. The *unit* is `cairn.service`.
//! - There are two CAs, for clients (`ca`) and for peers (`peer-ca`), each with a revocation *list*. An array
//!   with one item for each CA has the clients' item first. The folder's *record* has all certificates that
//!   the CAs have issued and revoked.
//! - The *share* is a directory for backups that all members mount. A machine is *in use* if it has data or
//!   runs a server, and *reached* if it is listed and `apply` could observe it over SSH.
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
