//! Compares Cairn's `etcdctl` with etcd's: the same command lines, each with a server of its own, must print
//! the same, exit with the same code, and leave the same data.
//!
//! The lines are those of `tests/etcd/conformance/commands.txt`. That comparison needs etcd's binaries
//! (`CAIRN_ETCD_BIN_DIR`). `golden.txt` has the output of a few lines, which is compared on every machine.

mod client;
mod compare;
mod golden;
mod retries;
mod stub;
mod surroundings;
mod words;
