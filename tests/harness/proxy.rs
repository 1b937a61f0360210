//! Proxies in front of servers, each a process of its own.

use std::process::ExitStatus;

use anyhow::Result;
use testkit::{Port, Process, Signal};

use crate::binary;

/// A running proxy. It ends when it is dropped.
pub struct Proxy {
    port: Port,
    process: Process,
}

impl Proxy {
    /// Starts `cairn COMMAND start` in front of some endpoints, with more flags after the usual ones.
    ///
    /// # Errors
    /// If it does not serve.
    pub fn start(command: &str, endpoints: &[String], flags: &[&str]) -> Result<Self> {
        let port = Port::reserve()?;
        let listen = port.address().to_string();
        let endpoints = endpoints.join(",");
        let mut arguments = vec![command, "start", "--listen-addr", &listen, "--endpoints", &endpoints];
        if command == "grpc-proxy" {
            // The test passes the address to clients itself.
            arguments.extend(["--advertise-client-url", ""]);
        }
        let arguments: Vec<String> =
            arguments.into_iter().chain(flags.iter().copied()).map(str::to_owned).collect();
        let process = Process::spawn(binary(), &arguments, &[])?;
        process.ready()?;
        Ok(Self { port, process })
    }

    /// Where clients connect.
    pub fn endpoint(&self) -> String {
        self.port.url()
    }

    /// The port that clients connect to.
    pub fn client_port(&self) -> u16 {
        self.port.number()
    }

    /// A client of this proxy.
    ///
    /// # Errors
    /// If it cannot connect.
    pub async fn client(&self) -> Result<etcd_client::Client> {
        Ok(etcd_client::Client::connect([self.endpoint()], None).await?)
    }

    /// The process's id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The lines that it has logged so far.
    pub fn log(&self) -> Vec<String> {
        self.process.log()
    }

    /// Stops it with SIGTERM, and waits for its end.
    ///
    /// # Errors
    /// If it has exited already.
    pub fn terminate(self) -> Result<ExitStatus> {
        self.process.signal(Signal::TERM)?;
        self.process.wait()
    }
}
