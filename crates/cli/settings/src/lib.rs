//! The settings of a member, read as etcd reads them. This crate starts nothing and prints nothing, so
//! commands can use it to check settings too.
//!
//! The command line, the `ETCD_*` variables or a YAML file are first parsed into a [`flags::Given`], which
//! has the flags that were set and the defaults of all others. Those values are then checked, and converted
//! into a [`config::Config`]. Errors copy etcd's messages where etcd has one. Warnings are collected as
//! [`note::Note`]s, and logged later.
//!
//! A *place* is a data directory together with its WAL directory. The same settings can mean different places
//! for etcd, for a container image, or for an early release of Cairn. A start checks all of them, so that it
//! never begins empty while its data are elsewhere. A place is *vacant* if it has no member, and its
//! *presence* ranks the evidence that it has one. A member is *marked* if a first start has created it in the
//! place that its settings name, so that a start which looks for its data in the other possible places need
//! not consider this member.
//!
//! To *clean* a value is to remove the quotes, spaces and carriage returns that editors and tools leave
//! around it. A *gate* is one of etcd's feature gates. `--join` lists all machines of a cluster, which then
//! create or join it by themselves. A *replica* copies a cluster's data without being a member, and can be
//! *promoted* to a cluster of its own. `member.duties` has the settings of the member's *controllers*, its
//! background tasks, and these include its name and the cluster secret. `System` is the access to files and
//! addresses, which tests replace. `api::secrets` hides passwords and tokens in text that is printed or
//! logged.
//!
//! | module | what it does |
//! |---|---|
//! | `config` | checks flags and the configuration file, and turns them into a configuration; begin at `config/load.rs` |
//! | `flags` | parses etcd's flags from the command line and the environment |
//! | `invalid` | reports which setting is refused, and why |
//! | `line` | determines which program a command line calls |
//! | `logging` | has the settings of the log |
//! | `note` | holds messages until the log is started |

pub mod config;
pub mod flags;
pub mod invalid;
pub mod line;
pub mod logging;
pub mod note;
