//! The table of etcdctl's commands, with their flags and help. The submodules implement them. In a
//! [`Command`], `below` has the subcommands, and `shared` the flags that the subcommands inherit.

mod auth;
mod check;
mod child;
mod cluster;
pub(crate) mod completion;
mod concurrency;
mod endpoint;
mod job;
pub(crate) mod kv;
mod lease;
mod member;
mod mirror;
mod role;
mod rollout;
pub(crate) mod snapshot;
mod split_words;
mod txn;
mod user;
pub(crate) mod watch;

use go_compat::flags::{Flag, Kind};

use crate::base::command::{Call, Command, Run};
use crate::base::failure::Failure;
use crate::base::flags::{GLOBAL, flag, int, short, switch, text};

const KV: &str = "Key-value commands";
const CLUSTER: &str = "Cluster maintenance commands";
const CONCURRENCY: &str = "Concurrency commands";
const AUTH: &str = "Authentication commands";
const UTILITY: &str = "Utility commands";

static CLUSTER_WIDE: [Flag; 1] = [switch("cluster", "use all endpoints from the cluster member list")];

const PUT: &str = r#"Stores a value under a key.

If the value is omitted, it is read from standard input:

  $ etcdctl put key < file

A key or value that begins with '-' looks like a flag. Put '--' before it:

  $ etcdctl put key -- -5
"#;

const TXN: &str = r#"Runs several requests in one atomic transaction.

Standard input has three lists, each followed by an empty line: the comparisons, the requests to run if all of
them are true, and the requests to run otherwise. Write requests as on the command line (get, put, del):

  $ etcdctl txn <<'END'
  mod("key1") > "0"
  version("key2") = "3"

  put key1 "changed"

  put key1 "new"
  get key2

  END

You can compare a key's value, version, create, mod or lease, using =, !=, < or >."#;

const ENDPOINT_STATUS: &str = r#"Prints the status of each endpoint.

The simple format has the same columns as the table format, separated by commas."#;

const MEMBER_LIST: &str = r#"Lists all members in the cluster.

The columns of the simple format are ID, status, name, peer URLs, client URLs, and whether the member is a learner."#;

const MEMBER_PROMOTE: &str = r#"Promotes a learner, given by its ID or name, to a voting member. The learner must have caught up with the leader."#;

const COMPLETION: &str = r#"Prints a shell completion script for etcdctl.

  bash        source <(etcdctl completion bash)
  zsh         etcdctl completion zsh > "${fpath[1]}/_etcdctl"
  fish        etcdctl completion fish > ~/.config/fish/completions/etcdctl.fish
  powershell  etcdctl completion powershell | Out-String | Invoke-Expression"#;

const SNAPSHOTS: &str = r#"  # Save a snapshot from the default endpoint
  etcdctl snapshot save backup.db

  # Save a snapshot from a member that requires a client certificate
  etcdctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=me.crt --key=me.key snapshot save backup.db"#;

/// The root command. Suggestions for an unknown name are listed in the order of its subcommands.
pub static ETCDCTL: Command = Command {
    usage: "etcdctl",
    short: "A simple command line client for etcd3.",
    groups: &[KV, CLUSTER, CONCURRENCY, AUTH, UTILITY],
    shared: &GLOBAL,
    below: &COMMANDS,
    ..Command::NONE
};

static COMMANDS: [Command; 25] = [
    Command {
        usage: "get [options] <key> [range_end]",
        short: "Gets the key or a range of keys",
        group: KV,
        flags: &kv::GET_FLAGS,
        run: Some(Run::Client(|call| Box::pin(kv::get(call)))),
        ..Command::NONE
    },
    Command {
        usage: "put [options] <key> <value> (<value> can also be given from stdin)",
        short: "Puts the given key into the store",
        long: PUT,
        group: KV,
        flags: &kv::PUT_FLAGS,
        run: Some(Run::Client(|call| Box::pin(kv::put(call)))),
        ..Command::NONE
    },
    Command {
        usage: "del [options] <key> [range_end]",
        short: "Removes the specified key or range of keys [key, range_end)",
        group: KV,
        flags: &kv::DEL_FLAGS,
        run: Some(Run::Client(|call| Box::pin(kv::del(call)))),
        ..Command::NONE
    },
    Command {
        usage: "txn [options]",
        short: "Txn processes all the requests in one transaction",
        long: TXN,
        group: KV,
        flags: &[short('i', switch("interactive", "Input transaction in interactive mode"))],
        run: Some(Run::Client(|call| Box::pin(txn::txn(call)))),
        ..Command::NONE
    },
    Command {
        usage: "compaction [options] <revision>",
        short: "Compacts the event history in etcd",
        group: KV,
        flags: &[switch("physical", "'true' to wait for compaction to physically remove all old revisions")],
        run: Some(Run::Client(|call| Box::pin(kv::compaction(call)))),
        ..Command::NONE
    },
    Command {
        usage: "alarm <subcommand>",
        short: "Alarm related commands. Use `etcdctl alarm --help` to see subcommands",
        long: "Alarm related commands",
        group: CLUSTER,
        below: &[
            Command::leaf(
                "disarm",
                "Disarms all alarms",
                Run::Client(|call| Box::pin(cluster::alarm_disarm(call))),
            ),
            Command::leaf(
                "list",
                "Lists all alarms",
                Run::Client(|call| Box::pin(cluster::alarm_list(call))),
            ),
        ],
        ..Command::NONE
    },
    Command {
        usage: "defrag",
        short: "Defragments the storage of the etcd members with given endpoints",
        group: CLUSTER,
        shared: &CLUSTER_WIDE,
        run: Some(Run::Client(|call| Box::pin(cluster::defrag(call)))),
        ..Command::NONE
    },
    Command {
        usage: "endpoint <subcommand>",
        short: "Endpoint related commands. Use `etcdctl endpoint --help` to see subcommands",
        long: "Endpoint related commands",
        group: CLUSTER,
        shared: &CLUSTER_WIDE,
        below: &[
            Command::leaf(
                "health",
                "Checks the healthiness of endpoints specified in `--endpoints` flag",
                Run::Client(|call| Box::pin(endpoint::health(call))),
            ),
            Command {
                usage: "status",
                short: "Prints out the status of endpoints specified in `--endpoints` flag",
                long: ENDPOINT_STATUS,
                run: Some(Run::Client(|call| Box::pin(endpoint::status(call)))),
                ..Command::NONE
            },
            Command {
                usage: "hashkv",
                short: "Prints the KV history hash for each endpoint in --endpoints",
                flags: &[int("rev", "maximum revision to hash (default: latest revision)")],
                run: Some(Run::Client(|call| Box::pin(endpoint::hashkv(call)))),
                ..Command::NONE
            },
        ],
        ..Command::NONE
    },
    Command {
        usage: "move-leader <transferee-member-id>",
        short: "Transfers leadership to another etcd cluster member.",
        long: "Transfers leadership to the member with this ID or name. The leader must be among the endpoints.",
        group: CLUSTER,
        run: Some(Run::Client(|call| Box::pin(cluster::move_leader(call)))),
        ..Command::NONE
    },
    Command {
        usage: "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        short: "Watches events stream on keys or prefixes",
        group: KV,
        flags: &watch::FLAGS,
        run: Some(Run::Client(|call| Box::pin(watch::watch(call)))),
        ..Command::NONE
    },
    Command {
        usage: "version",
        short: "Prints the version of etcdctl",
        group: UTILITY,
        run: Some(Run::Client(|call| Box::pin(version(call)))),
        ..Command::NONE
    },
    Command {
        usage: "lease <subcommand>",
        short: "Lease related commands. Use `etcdctl lease --help` to see subcommands",
        long: "Lease related commands",
        group: KV,
        below: &[
            Command::leaf("grant <ttl>", "Creates leases", Run::Client(|call| Box::pin(lease::grant(call)))),
            Command::leaf(
                "revoke <leaseID>",
                "Revokes leases",
                Run::Client(|call| Box::pin(lease::revoke(call))),
            ),
            Command {
                usage: "timetolive <leaseID> [options]",
                short: "Get lease information",
                flags: &[switch("keys", "Get keys attached to this lease")],
                run: Some(Run::Client(|call| Box::pin(lease::time_to_live(call)))),
                ..Command::NONE
            },
            Command::leaf("list", "List all active leases", Run::Client(|call| Box::pin(lease::list(call)))),
            Command {
                usage: "keep-alive [options] <leaseID>",
                short: "Keeps leases alive (renew)",
                // The odd `cobrautl.Exits` is a typo in etcd's help text, which is kept.
                flags: &[switch(
                    "once",
                    "Resets the keep-alive time to its original value and cobrautl.Exits immediately",
                )],
                run: Some(Run::Client(|call| Box::pin(lease::keep_alive(call)))),
                ..Command::NONE
            },
        ],
        ..Command::NONE
    },
    Command {
        usage: "member <subcommand>",
        short: "Membership related commands. Use `etcdctl member --help` to see subcommands",
        long: "Membership related commands",
        group: CLUSTER,
        below: &[
            Command {
                usage: "add <memberName> [options]",
                short: "Adds a member into the cluster",
                flags: &[
                    text("peer-urls", "comma separated peer URLs for the new member."),
                    switch("learner", "indicates if the new member is raft learner"),
                ],
                run: Some(Run::Client(|call| Box::pin(member::add(call)))),
                ..Command::NONE
            },
            Command {
                usage: "remove <memberID>",
                short: "Removes a member from the cluster",
                long: "Removes the member with this ID or name from the cluster.",
                flags: &[switch("if-exists", "Succeed if the member does not exist")],
                run: Some(Run::Client(|call| Box::pin(member::remove(call)))),
                ..Command::NONE
            },
            Command {
                usage: "update <memberID> [options]",
                short: "Updates a member in the cluster",
                long: "Changes the peer URLs of the member with this ID or name.",
                flags: &[text("peer-urls", "comma separated peer URLs for the updated member.")],
                run: Some(Run::Client(|call| Box::pin(member::update(call)))),
                ..Command::NONE
            },
            Command {
                usage: "list",
                short: "Lists all members in the cluster",
                long: MEMBER_LIST,
                flags: &[flag("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)")],
                run: Some(Run::Client(|call| Box::pin(member::list(call)))),
                ..Command::NONE
            },
            Command {
                usage: "promote <memberID>",
                short: "Promotes a non-voting member in the cluster",
                long: MEMBER_PROMOTE,
                run: Some(Run::Client(|call| Box::pin(member::promote(call)))),
                ..Command::NONE
            },
            Command {
                usage: "prepare-rollout <statefulset> [options]",
                short: "Removes surplus pods' members, and checks that a rollout keeps the quorum",
                long: rollout::HELP,
                flags: &rollout::FLAGS,
                run: Some(Run::Client(|call| Box::pin(rollout::prepare(call)))),
                ..Command::NONE
            },
        ],
        ..Command::NONE
    },
    Command {
        usage: "snapshot <subcommand>",
        short: "Manages etcd node snapshots",
        example: SNAPSHOTS,
        group: CLUSTER,
        below: &[Command {
            usage: snapshot::USAGE,
            short: "Stores an etcd node backend snapshot to a given file",
            example: SNAPSHOTS,
            run: Some(Run::Client(|call| Box::pin(snapshot::save(call)))),
            ..Command::NONE
        }],
        ..Command::NONE
    },
    Command {
        usage: "make-mirror [options] <destination>",
        short: "Makes a mirror at the destination etcd cluster",
        group: UTILITY,
        flags: &[
            text("prefix", "Key-value prefix to mirror"),
            int("rev", "Specify the kv revision to start to mirror"),
            flag(
                "max-txn-ops",
                Kind::Uint,
                "128",
                "Maximum number of operations permitted in a transaction during syncing updates.",
            ),
            text(
                "dest-prefix",
                "destination prefix to mirror a prefix to a different prefix in the destination cluster",
            ),
            switch("no-dest-prefix", "mirror key-values to the root of the destination cluster"),
            text(
                "dest-cert",
                "Identify secure client using this TLS certificate file for the destination cluster",
            ),
            text("dest-key", "Identify secure client using this TLS key file"),
            text("dest-cacert", "Verify certificates of TLS enabled secure servers using this CA bundle"),
            flag(
                "dest-insecure-transport",
                Kind::Bool,
                "true",
                "Disable transport security for client connections",
            ),
            text(
                "dest-user",
                "Destination username[:password] for authentication (prompt if password is not supplied)",
            ),
            text(
                "dest-password",
                "Destination password for authentication (if this option is used, --user option shouldn't include password)",
            ),
        ],
        run: Some(Run::Client(|call| Box::pin(mirror::make_mirror(call)))),
        ..Command::NONE
    },
    Command {
        usage: "lock <lockname> [exec-command arg1 arg2 ...]",
        short: "Acquires a named lock",
        group: CONCURRENCY,
        flags: &[flag("ttl", Kind::Int, "10", "timeout for session")],
        run: Some(Run::Client(|call| Box::pin(concurrency::lock(call)))),
        ..Command::NONE
    },
    Command {
        usage: "elect <election-name> [proposal]",
        short: "Observes and participates in leader election",
        group: CONCURRENCY,
        flags: &[short('l', switch("listen", "observation mode"))],
        run: Some(Run::Client(|call| Box::pin(concurrency::elect(call)))),
        ..Command::NONE
    },
    Command {
        usage: "auth <enable or disable>",
        short: "Enable or disable authentication. Use `etcdctl auth --help` to see subcommands",
        long: "Enable or disable authentication",
        group: AUTH,
        below: &[
            Command::leaf(
                "enable",
                "Enables authentication",
                Run::Client(|call| Box::pin(auth::enable(call))),
            ),
            Command::leaf(
                "disable",
                "Disables authentication",
                Run::Client(|call| Box::pin(auth::disable(call))),
            ),
            Command::leaf(
                "status",
                "Returns authentication status",
                Run::Client(|call| Box::pin(auth::status(call))),
            ),
        ],
        ..Command::NONE
    },
    Command {
        usage: "user <subcommand>",
        short: "User related commands. Use `etcdctl user --help` to see subcommands",
        long: "User related commands",
        group: AUTH,
        below: &[
            Command {
                usage: "add <user name or user:password> [options]",
                short: "Adds a new user",
                flags: &[
                    flag(
                        "interactive",
                        Kind::Bool,
                        "true",
                        "Read password from stdin instead of interactive terminal",
                    ),
                    text("new-user-password", "Supply password from the command line flag"),
                    switch("no-password", "Create a user without password (CN based auth only)"),
                ],
                run: Some(Run::Client(|call| Box::pin(user::add(call)))),
                ..Command::NONE
            },
            Command::leaf(
                "delete <user name>",
                "Deletes a user",
                Run::Client(|call| Box::pin(user::delete(call))),
            ),
            Command {
                usage: "get <user name> [options]",
                short: "Gets detailed information of a user",
                flags: &[switch("detail", "Show permissions of roles granted to the user")],
                run: Some(Run::Client(|call| Box::pin(user::get(call)))),
                ..Command::NONE
            },
            Command::leaf("list", "Lists all users", Run::Client(|call| Box::pin(user::list(call)))),
            Command {
                usage: "passwd <user name> [options]",
                short: "Changes password of user",
                flags: &[flag(
                    "interactive",
                    Kind::Bool,
                    "true",
                    "If true, read password from stdin instead of interactive terminal",
                )],
                run: Some(Run::Client(|call| Box::pin(user::passwd(call)))),
                ..Command::NONE
            },
            Command::leaf(
                "grant-role <user name> <role name>",
                "Grants a role to a user",
                Run::Client(|call| Box::pin(user::grant_role(call))),
            ),
            Command::leaf(
                "revoke-role <user name> <role name>",
                "Revokes a role from a user",
                Run::Client(|call| Box::pin(user::revoke_role(call))),
            ),
        ],
        ..Command::NONE
    },
    Command {
        usage: "role <subcommand>",
        short: "Role related commands. Use `etcdctl role --help` to see subcommands",
        long: "Role related commands",
        group: AUTH,
        below: &[
            Command::leaf(
                "add <role name>",
                "Adds a new role",
                Run::Client(|call| Box::pin(role::add(call))),
            ),
            Command::leaf(
                "delete <role name>",
                "Deletes a role",
                Run::Client(|call| Box::pin(role::delete(call))),
            ),
            Command::leaf(
                "get <role name>",
                "Gets detailed information of a role",
                Run::Client(|call| Box::pin(role::get(call))),
            ),
            Command::leaf("list", "Lists all roles", Run::Client(|call| Box::pin(role::list(call)))),
            Command {
                usage: "grant-permission [options] <role name> <permission type> <key> [endkey]",
                short: "Grants a key to a role",
                flags: &[
                    switch("prefix", "grant a prefix permission"),
                    switch(
                        "from-key",
                        "grant a permission of keys that are greater than or equal to the given key using byte compare",
                    ),
                ],
                run: Some(Run::Client(|call| Box::pin(role::grant_permission(call)))),
                ..Command::NONE
            },
            Command {
                usage: "revoke-permission <role name> <key> [endkey]",
                short: "Revokes a key from a role",
                flags: &[
                    switch("prefix", "revoke a prefix permission"),
                    switch(
                        "from-key",
                        "revoke a permission of keys that are greater than or equal to the given key using byte compare",
                    ),
                ],
                run: Some(Run::Client(|call| Box::pin(role::revoke_permission(call)))),
                ..Command::NONE
            },
        ],
        ..Command::NONE
    },
    Command {
        usage: "check <subcommand>",
        short: "commands for checking properties of the etcd cluster. Use `etcdctl check --help` to see subcommands",
        long: "commands for checking properties of the etcd cluster",
        group: UTILITY,
        below: &[
            Command {
                usage: "perf [options]",
                short: "Check the performance of the etcd cluster",
                flags: &[
                    flag(
                        "load",
                        Kind::Text,
                        "s",
                        "The performance check's workload model. Accepted workloads: s(small), m(medium), l(large), xl(xLarge). Different workload models use different configurations in terms of number of clients and expected throughput.",
                    ),
                    flag(
                        "prefix",
                        Kind::Text,
                        "/etcdctl-check-perf/",
                        "The prefix for writing the performance check's keys.",
                    ),
                    switch("auto-compact", "Compact storage with last revision after test is finished."),
                    switch("auto-defrag", "Defragment storage after test is finished."),
                ],
                run: Some(Run::Client(|call| Box::pin(check::perf(call)))),
                ..Command::NONE
            },
            Command {
                usage: "datascale [options]",
                short: "Check the memory usage of holding data for different workloads on a given server endpoint.",
                long: "If no endpoint is provided, localhost will be used. If multiple endpoints are provided, first endpoint will be used.",
                flags: &[
                    flag(
                        "load",
                        Kind::Text,
                        "s",
                        "The datascale check's workload model. Accepted workloads: s(small), m(medium), l(large), xl(xLarge)",
                    ),
                    flag(
                        "prefix",
                        Kind::Text,
                        "/etcdctl-check-datascale/",
                        "The prefix for writing the datascale check's keys.",
                    ),
                    switch("auto-compact", "Compact storage with last revision after test is finished."),
                    switch("auto-defrag", "Defragment storage after test is finished."),
                ],
                run: Some(Run::Client(|call| Box::pin(check::datascale(call)))),
                ..Command::NONE
            },
        ],
        ..Command::NONE
    },
    Command {
        usage: "completion [bash|zsh|fish|powershell]",
        short: "Generate completion script",
        long: COMPLETION,
        group: UTILITY,
        run: Some(Run::Client(|call| Box::pin(completion::completion(call)))),
        ..Command::NONE
    },
    Command {
        usage: "downgrade <TARGET_VERSION>",
        short: "Downgrade related commands. Use `etcdctl downgrade --help` to see subcommands",
        long: "Downgrade related commands",
        group: CLUSTER,
        below: &[
            Command::leaf(
                "validate <TARGET_VERSION>",
                "Validate downgrade capability before starting downgrade",
                Run::Client(|call| Box::pin(cluster::downgrade_validate(call))),
            ),
            Command::leaf(
                "enable <TARGET_VERSION>",
                "Start a downgrade action to cluster",
                Run::Client(|call| Box::pin(cluster::downgrade_enable(call))),
            ),
            Command::leaf(
                "cancel",
                "Cancel the ongoing downgrade action to cluster",
                Run::Client(|call| Box::pin(cluster::downgrade_cancel(call))),
            ),
        ],
        ..Command::NONE
    },
    Command {
        usage: "options",
        short: "Show the global command-line flags",
        group: UTILITY,
        run: Some(Run::Client(|call| Box::pin(options(call)))),
        ..Command::NONE
    },
    Command {
        usage: "help [command]",
        short: "Help about any command",
        long: "Help provides help for any command in the application.\nSimply type etcdctl help [path to command] for full details.",
        group: UTILITY,
        run: Some(Run::Client(|call| Box::pin(nothing(call)))),
        ..Command::NONE
    },
];

async fn version(_: Call) -> Result<(), Failure> {
    let api = api::ETCD_VERSION.rsplit_once('.').map_or(api::ETCD_VERSION, |(api, _)| api);
    crate::base::output::line(&format!("etcdctl version: {}\nAPI version: {api}", api::ETCD_VERSION))
}

async fn options(call: Call) -> Result<(), Failure> {
    let flags: Vec<&Flag> = call.root.shared.iter().collect();
    let flags = go_compat::flags::usages(&flags, None);
    crate::base::output::text(&format!("The following options can be passed to any command:\n\n{flags}"))
}

/// The body of `help`, which never runs, because `tree::perform` handles that command itself.
async fn nothing(_: Call) -> Result<(), Failure> {
    Ok(())
}
