//! `--discovery-srv`: finds the trusted endpoints of a cluster in SRV records.

use std::time::Duration;

use client::{Settings, web};
use discovery::{ClientEndpoint, Resolver, client_endpoints};
use go_compat::flags::Flags;

/// The flags of both proxies for discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Discovery {
    /// `--discovery-srv`; empty without discovery.
    pub(crate) domain: String,
    /// `--discovery-srv-name`.
    pub(crate) name: String,
    /// `--insecure-discovery`: accepts endpoints without TLS and without connecting to them.
    pub(crate) insecure: bool,
    /// The file with the trusted CAs. If this is empty, an endpoint only has to accept a connection.
    pub(crate) ca: String,
}

/// How long connecting to an endpoint may last.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

impl Discovery {
    /// Reads the flags. `ca` is the name of the flag with the CA file, which differs between the two proxies.
    pub(crate) fn new(flags: &Flags, ca: &str) -> Discovery {
        Discovery {
            domain: flags.text("discovery-srv").to_owned(),
            name: flags.text("discovery-srv-name").to_owned(),
            insecure: flags.is_set("insecure-discovery"),
            ca: flags.text(ca).to_owned(),
        }
    }

    /// Returns the trusted endpoints in the domain's SRV records. The list is empty if no domain is set, or
    /// if no endpoint can be trusted.
    ///
    /// # Errors
    /// The domain has no records, or the CAs cannot be read.
    pub(crate) async fn endpoints(&self, resolver: &Resolver) -> Result<Vec<ClientEndpoint>, String> {
        let domain = &self.domain;
        if domain.is_empty() {
            return Ok(Vec::new());
        }
        let found =
            client_endpoints(resolver, domain, &self.name).await.map_err(|error| error.to_string())?;
        let endpoints: Vec<&str> = found.iter().map(|endpoint| endpoint.url.as_str()).collect();
        tracing::info!("srv-server" = domain, ?endpoints, "discovered cluster from SRV");
        if self.insecure {
            return Ok(found);
        }
        let settings = self.settings()?;
        let mut good = Vec::new();
        for endpoint in found {
            match self.validation_error(&settings, &endpoint.url).await {
                None => good.push(endpoint),
                Some(error) => tracing::warn!(
                    "srv-server" = domain,
                    endpoint = endpoint.url,
                    error,
                    "failed to validate discovered endpoints"
                ),
            }
        }
        Ok(good)
    }

    fn settings(&self) -> Result<Settings, String> {
        let trusted = (!self.ca.is_empty()).then(|| (&self.ca).into());
        let settings = tls::Settings { trusted_ca_file: trusted, ..tls::Settings::default() };
        let tls = tls::Client::new(settings).map_err(|error| error.to_string())?.speaking(&["h2"]);
        // An endpoint's certificate must be valid for the discovery domain, because the host in an SRV record
        // could be forged.
        Ok(Settings {
            tls: tls.expecting(self.domain.clone()),
            dial_timeout: DIAL_TIMEOUT,
            ..Settings::default()
        })
    }

    /// The reason if an endpoint is not trusted. Without a CA file, an HTTPS endpoint only has to accept a
    /// connection.
    async fn validation_error(&self, settings: &Settings, url: &str) -> Option<String> {
        let Some(address) = url.strip_prefix("https://") else {
            return Some("the endpoint is insecure".to_owned());
        };
        // An address without a scheme is probed without a TLS handshake.
        let tried = if self.ca.is_empty() { address } else { url };
        web::reach(settings, tried).await.err().map(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use simple_dns::rdata::{RData, SRV};
    use simple_dns::{CLASS, Name, Packet, RCODE, ResourceRecord};
    use tokio::net::{TcpListener, TcpSocket, UdpSocket};

    use super::*;

    /// A name server with one record for each of these services, at ports of this machine.
    async fn serve(zone: Vec<(&'static str, u16)>) -> Resolver {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let at = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let question = Packet::parse(&buffer[..length]).unwrap();
                let mut reply = Packet::new_reply(question.id());
                let asked = question.questions[0].clone();
                let name = asked.qname.to_string();
                for (_, port) in
                    zone.iter().filter(|(service, _)| name == format!("{service}._tcp.example.com"))
                {
                    let target = Name::new_unchecked("127.0.0.1");
                    let data = RData::SRV(SRV { priority: 3, weight: 4, port: *port, target });
                    reply.answers.push(ResourceRecord::new(asked.qname.clone(), CLASS::IN, 60, data));
                }
                if reply.answers.is_empty() {
                    *reply.rcode_mut() = RCODE::NameError;
                }
                reply.questions.push(asked);
                socket.send_to(&reply.build_bytes_vec_compressed().unwrap(), from).await.unwrap();
            }
        });
        Resolver::at(vec![at])
    }

    fn discovery(name: &str, insecure: bool) -> Discovery {
        let domain = "example.com".to_owned();
        let name = name.to_owned();
        Discovery { domain, name, insecure, ca: String::new() }
    }

    #[tokio::test]
    async fn endpoints_with_untrusted_certificates_are_left_out() {
        let there = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = there.local_addr().unwrap().port();
        // The port is bound, but does not listen.
        let silent = TcpSocket::new_v4().unwrap();
        silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let gone = silent.local_addr().unwrap().port();
        let zone = vec![
            ("_etcd-client-ssl", port),
            ("_etcd-client-ssl", gone),
            ("_etcd-client", port),
            ("_etcd-client-blue", 7),
        ];
        let resolver = serve(zone).await;
        let found = async |discovery: Discovery| -> Vec<String> {
            let found = discovery.endpoints(&resolver).await.unwrap();
            assert!(found.iter().all(|one| (one.record.priority, one.record.weight) == (3, 4)));
            found.into_iter().map(|endpoint| endpoint.url).collect()
        };
        let secure = format!("https://127.0.0.1:{port}");
        assert_eq!(found(discovery("", false)).await, std::slice::from_ref(&secure));
        let mut all = found(discovery("", true)).await;
        // They come in the order of their ports, which the system has chosen.
        all.sort_unstable();
        let mut expected = [secure, format!("https://127.0.0.1:{gone}"), format!("http://127.0.0.1:{port}")];
        expected.sort_unstable();
        assert_eq!(all, expected);
        assert_eq!(found(discovery("blue", true)).await, ["http://127.0.0.1:7"]);
        let absent = discovery("red", true).endpoints(&resolver).await.unwrap_err();
        assert!(absent.contains("no such host"), "{absent}");
        assert_eq!(found(Discovery { domain: String::new(), ..discovery("", false) }).await, [""; 0]);
    }
}
