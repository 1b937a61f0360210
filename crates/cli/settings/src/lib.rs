//! The settings of a member, read as etcd reads them. It starts nothing and prints nothing, so commands can check settings too.
//!
//! | module | what it does |
//! |---|---|
//! | `config` | checks flags and the configuration file, and turns them into a configuration; begin at `config/load.rs` |
//! | `flags` | parses etcd's flags from the command line and the environment |
//! | `invalid` | says which setting is refused, and why |
//! | `line` | tells the program from its arguments |
//! | `logging` | has the settings of the log |
//! | `note` | holds messages until the log is started |

pub mod config;
pub mod flags;
pub mod invalid;
pub mod line;
pub mod logging;
pub mod note;
