//! The command lines of `gateway` and `grpc-proxy`, with etcd's flags, help and error messages.

use go_compat::flags::{Flag, Flags, HELP, Kind, flag, switch, usages};

use crate::{Proxy, gateway, grpc_proxy};

/// The result of parsing a command line.
pub enum ParsedCommand {
    /// Run this proxy. The strings are surplus arguments, which have no effect, as in etcd.
    Serve(Proxy, Vec<String>),
    /// Print the two texts, and exit with the code.
    Stop {
        /// For standard output.
        stdout: String,
        /// For standard error.
        stderr: String,
        /// The exit code.
        code: u8,
    },
}

/// One of the two commands. Each has a single subcommand, `start`.
pub struct Command {
    /// The command's name.
    pub name: &'static str,
    about: &'static str,
    /// The one-line description of the subcommand `start`, for the help.
    pub start: &'static str,
    /// The flags of `start`.
    pub flags: &'static [Flag],
    /// Builds the proxy's settings from the parsed flags.
    read: fn(&Flags) -> Result<Proxy, String>,
}

/// Both commands.
pub static COMMANDS: [Command; 2] = [
    Command {
        name: "gateway",
        about: "gateway related command",
        start: "start the gateway",
        flags: &GATEWAY,
        read: |flags| gateway::Config::new(flags).map(Proxy::Gateway),
    },
    Command {
        name: "grpc-proxy",
        about: "grpc-proxy related command",
        start: "start the grpc proxy",
        flags: &GRPC_PROXY,
        read: |flags| grpc_proxy::Config::new(flags).map(Box::new).map(Proxy::Grpc),
    },
];

const fn text(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Text, default, help)
}

const fn duration(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    flag(name, Kind::Duration, default, help)
}

static GATEWAY: [Flag; 7] = [
    text("listen-addr", "127.0.0.1:23790", "listen address"),
    text("discovery-srv", "", "DNS domain used to bootstrap initial cluster"),
    text("discovery-srv-name", "", "service name to query when using DNS discovery"),
    switch("insecure-discovery", "accept insecure SRV records"),
    text(
        "trusted-ca-file",
        "",
        "path to the client server TLS CA file for verifying the discovered endpoints when discovery-srv is provided.",
    ),
    flag("endpoints", Kind::Words, "127.0.0.1:2379", "comma separated etcd cluster endpoints"),
    duration("retry-delay", "1m0s", "duration of delay before retrying failed endpoints"),
];

static GRPC_PROXY: [Flag; 39] = [
    text("listen-addr", "127.0.0.1:23790", "listen address"),
    text("discovery-srv", "", "domain name to query for SRV records describing cluster endpoints"),
    text("discovery-srv-name", "", "service name to query when using DNS discovery"),
    text("metrics-addr", "", "listen for endpoint /metrics requests on an additional interface"),
    switch("insecure-discovery", "accept insecure SRV records"),
    flag("endpoints", Kind::Words, "127.0.0.1:2379", "comma separated etcd cluster endpoints"),
    duration("endpoints-auto-sync-interval", "0s", "etcd endpoints auto sync interval (disabled by default)"),
    duration(
        "dial-keepalive-time",
        "0s",
        "keepalive time for client(grpc-proxy) connections (default 0, disable).",
    ),
    duration(
        "dial-keepalive-timeout",
        "20s",
        "keepalive timeout for client(grpc-proxy) connections (default 20s).",
    ),
    switch(
        "permit-without-stream",
        "Enable client(grpc-proxy) to send keepalive pings even with no active RPCs.",
    ),
    text(
        "advertise-client-url",
        "127.0.0.1:23790",
        "advertise address to register (must be reachable by client)",
    ),
    text(
        "resolver-prefix",
        "",
        "prefix to use for registering proxy (must be shared with other grpc-proxy members)",
    ),
    flag("resolver-ttl", Kind::Int, "0", "specify TTL, in seconds, when registering proxy endpoints"),
    text("namespace", "", "string to prefix to all keys for namespacing requests"),
    switch(
        "enable-pprof",
        r#"Enable runtime profiling data via HTTP server. Address is at client URL + "/debug/pprof/""#,
    ),
    text("data-dir", "default.proxy", "Data directory for persistent data"),
    flag("max-send-bytes", Kind::Int, "1572864", "message send limits in bytes (default value is 1.5 MiB)"),
    flag(
        "max-recv-bytes",
        Kind::Int,
        "2147483647",
        "message receive limits in bytes (default value is math.MaxInt32)",
    ),
    duration(
        "grpc-keepalive-min-time",
        "5s",
        "Minimum interval duration that a client should wait before pinging proxy.",
    ),
    duration(
        "grpc-keepalive-interval",
        "2h0m0s",
        "Frequency duration of server-to-client ping to check if a connection is alive (0 to disable).",
    ),
    duration(
        "grpc-keepalive-timeout",
        "20s",
        "Additional duration of wait before closing a non-responsive connection (0 to disable).",
    ),
    text("cert", "", "identify secure connections with etcd servers using this TLS certificate file"),
    text("key", "", "identify secure connections with etcd servers using this TLS key file"),
    text("cacert", "", "verify certificates of TLS-enabled secure etcd servers using this CA bundle"),
    switch(
        "insecure-skip-tls-verify",
        "skip authentication of etcd server TLS certificates (CAUTION: this option should be enabled only for testing purposes)",
    ),
    text("cert-file", "", "identify secure connections to the proxy using this TLS certificate file"),
    text("key-file", "", "identify secure connections to the proxy using this TLS key file"),
    text("trusted-ca-file", "", "verify certificates of TLS-enabled secure proxy using this CA bundle"),
    flag(
        "listen-cipher-suites",
        Kind::Words,
        "",
        "Comma-separated list of supported TLS cipher suites between client/proxy (empty will be auto-populated by Go).",
    ),
    switch("auto-tls", "proxy TLS using generated certificates"),
    text("client-crl-file", "", "proxy client certificate revocation list file."),
    flag(
        "self-signed-cert-validity",
        Kind::Uint,
        "1",
        "The validity period of the proxy certificates, unit is year",
    ),
    text(
        "tls-min-version",
        "TLS1.2",
        "Minimum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3.",
    ),
    text(
        "tls-max-version",
        "",
        "Maximum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3 (empty defers to Go).",
    ),
    switch(
        "experimental-serializable-ordering",
        "Ensure serializable reads have monotonically increasing store revisions across endpoints.",
    ),
    text("experimental-leasing-prefix", "", "leasing metadata prefix for disconnected linearized reads."),
    switch("experimental-enable-grpc-logging", "logging all grpc requests and responses"),
    switch("debug", "Enable debug-level logging for grpc-proxy."),
    flag(
        "max-concurrent-streams",
        Kind::Uint32,
        "4294967295",
        "Maximum concurrent streams that each client can open at a time.",
    ),
];

/// Parses a command line. `program` is the name of the executable for the help.
pub fn read(program: &str, line: &[String]) -> ParsedCommand {
    let print = |stdout: String| ParsedCommand::Stop { stdout, stderr: String::new(), code: 0 };
    let Some(command) = COMMANDS.iter().find(|command| line.first().is_some_and(|word| word == command.name))
    else {
        return print(String::new());
    };
    let mut flags = Flags::new(command.flags.iter().chain([&HELP]).collect());
    let words = flags.parse(&line[1..]).map_err(|error| error.to_string()).and_then(|words| {
        // As in etcd, the flags belong to `start`, and are unknown without that subcommand.
        let has_start = words.iter().any(|word| word == "start");
        match command.flags.iter().find(|flag| !has_start && flags.is_given(flag.name)) {
            Some(flag) => Err(format!("unknown flag: --{}", flag.name)),
            None => Ok(words),
        }
    });
    let (start_words, surplus_arguments): (Vec<String>, Vec<String>) = match words {
        Ok(words) => words.into_iter().partition(|word| word == "start"),
        Err(message) => {
            let stderr = format!("Error: {message}\n{}\n{message}", command.start_usage(program));
            return ParsedCommand::Stop { stdout: String::new(), stderr, code: 1 };
        }
    };
    if start_words.is_empty() {
        return print(command.help(program));
    }
    if flags.is_set("help") {
        return print(format!("{}\n\n{}", command.start, command.start_usage(program)));
    }
    match (command.read)(&flags) {
        Ok(proxy) => ParsedCommand::Serve(proxy, surplus_arguments),
        Err(message) => {
            ParsedCommand::Stop { stdout: String::new(), stderr: format!("{message}\n"), code: 1 }
        }
    }
}

impl Command {
    fn help(&self, program: &str) -> String {
        let Command { name, about, start, .. } = self;
        format!(
            "{about}\n\nUsage:\n  {program} {name} [command]\n\nAvailable Commands:\n  start       {start}\n\n\
             Flags:\n  -h, --help   help for {name}\n\n\
             Use \"{program} {name} [command] --help\" for more information about a command.\n"
        )
    }

    fn start_usage(&self, program: &str) -> String {
        let flags: Vec<&Flag> = self.flags.iter().collect();
        let flags = usages(&flags, Some("help for start"));
        format!("Usage:\n  {program} {} start [flags]\n\nFlags:\n{flags}", self.name)
    }
}
