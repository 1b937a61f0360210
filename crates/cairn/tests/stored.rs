//! Data that any release has stored opens whole.
//!
//! `stored/` has an archive for each release, which `scripts/dev/freeze` has written with its binary.
//! `stored/cases.txt` says how to open each part of it. `report.json` in the archive has what the release
//! itself returned after the same steps.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use testkit::{Launch, Process, TIMEOUT, wait_until};

const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");
const STORED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored");

/// `scripts/dev/freeze` has the same.
const ENVIRONMENT: [(&str, &str); 3] = [
    ("ETCD_CLUSTER_SECRET", "the-secret-of-this-cluster"),
    ("ETCD_KEEP_HISTORY", "10h"),
    ("ETCD_BCRYPT_COST", "4"),
];
const PASSWORD: &str = "password";

#[test]
fn the_data_of_every_release_opens_as_in_that_release() {
    let files =
        std::fs::read_dir(STORED).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let releases = Vec::from_iter(files.filter_map(|name| Some(name.strip_suffix(".tar.zst")?.to_owned())));
    assert!(!releases.is_empty(), "the archives are missing");
    std::thread::scope(|scope| {
        for release in &releases {
            std::thread::Builder::new().name(release.into()).spawn_scoped(scope, || open(release)).unwrap();
        }
    });
}

fn open(release: &str) {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    let packed = File::open(format!("{STORED}/{release}.tar.zst")).unwrap();
    tar::Archive::new(zstd::Decoder::new(packed).unwrap()).unpack(folder).unwrap();
    let report: Value = serde_json::from_slice(&std::fs::read(folder.join("report.json")).unwrap()).unwrap();

    let lines = include_str!("stored/cases.txt").lines().filter(|line| !line.starts_with('#'));
    let mut cases = Vec::from_iter(lines).join("\n").replace("$FOLDER", folder.to_str().unwrap());
    for (name, value) in report["variables"].as_object().unwrap() {
        cases = cases.replace(&format!("${name}"), value.as_str().unwrap());
    }
    let numbers = |version: &str| Vec::from_iter(version.split('.').map(|part| part.parse::<u32>().unwrap()));
    for case in cases.trim().split("\n\n") {
        let (title, steps) = case.split_once('\n').unwrap();
        let (name, since) = title.split_once(' ').unwrap();
        if numbers(release) >= numbers(since) {
            run(folder, name, steps, report["cases"][name].as_array().unwrap());
        }
    }

    // A replica that rejects its directory sets it aside, and fetches the same state again.
    let kept =
        Vec::from_iter(folder.join("replica").read_dir().unwrap().map(|file| file.unwrap().file_name()));
    assert_eq!(kept, ["member"]);
}

/// Takes the steps of a case. `reports` has the exchanges of each `ask`.
fn run(folder: &Path, case: &str, steps: &str, reports: &[Value]) {
    // A member whose clock has gone back rightly distrusts the times that it has stored.
    let is_from_the_future =
        folder.join("report.json").metadata().unwrap().modified().unwrap().elapsed().is_err();
    let mut servers: BTreeMap<&str, Process> = BTreeMap::new();
    let mut reports = reports.iter();
    for step in steps.lines() {
        match Vec::from_iter(step.split(' '))[..] {
            ["cairn", ref arguments @ ..] => {
                let output = Command::new(CAIRN).args(arguments).current_dir(folder).env_clear().output();
                assert!(output.as_ref().unwrap().status.success(), "{case}: {step}: {output:?}");
            }
            ["prints", words, ref arguments @ ..] => {
                let mut command = Command::new(CAIRN);
                command.args(arguments).current_dir(folder).env_clear();
                wait_until(&format!("{case}: {step}"), || {
                    let output = command.output().unwrap();
                    let text = [output.stdout, output.stderr].concat();
                    String::from_utf8_lossy(&text).contains(&words.replace('_', " "))
                });
            }
            ["serve", name, directory, ref flags @ ..] => {
                servers.insert(name, serve(folder, name, directory, flags));
            }
            ["logs", name, words] => {
                let words = words.replace('_', " ");
                let server = &servers[name];
                let has_logged = || server.log().iter().any(|line| line.contains(&words));
                server.ready_when(TIMEOUT, has_logged).unwrap_or_else(|log| panic!("{log}\n{case}: {step}"));
            }
            ["ask", name, _] => {
                let mut client =
                    Client { socket: folder.join(format!("{name}.client")), tokens: BTreeMap::new() };
                for exchange in reports.next().unwrap().as_array().unwrap() {
                    if is_from_the_future && exchange["path"] == "inspect/history" {
                        continue;
                    }
                    // A server may still have to listen, elect a leader or catch up.
                    let mut outcome = Ok(());
                    let waited = servers[name].ready_when(TIMEOUT, || {
                        outcome = client.compare(exchange);
                        outcome.is_ok()
                    });
                    if let (Err(difference), Err(log)) = (outcome, waited) {
                        panic!(
                            "{log}\n{case}: {step}: {} {}: {difference}",
                            exchange["path"], exchange["request"]
                        );
                    }
                }
            }
            _ => panic!("{case}: {step} is not a step"),
        }
    }
    assert!(reports.next().is_none(), "{case}: a report was not compared");
}

/// The URLs in the stored data are Unix sockets in the working directory.
fn serve(folder: &Path, name: &str, directory: &str, flags: &[&str]) -> Process {
    let client = format!("unix://{name}.client");
    let peer = format!("unix://{name}.peer");
    let mut arguments =
        testkit::member_flags(name, Path::new(directory), &client, &peer, &format!("{name}={peer}"));
    if flags.iter().any(|flag| flag.starts_with("--join=")) {
        arguments.retain(|flag| !flag.starts_with("--initial-cluster="));
    }
    arguments.push("--unsafe-no-fsync".to_owned());
    arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
    let environment = ENVIRONMENT.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let launch = Launch { program: CAIRN.into(), arguments, environment, log: None };
    launch.through("sh", &["-c", r#"cd "$0" && exec "$@""#, folder.to_str().unwrap()]).spawn().unwrap()
}

/// The JSON API of one server.
struct Client {
    socket: PathBuf,
    /// By user.
    tokens: BTreeMap<String, String>,
}

impl Client {
    /// Repeats the request of an exchange, and compares the fields that the release has returned or left out.
    fn compare(&mut self, exchange: &Value) -> Result<(), Box<dyn Error>> {
        let mut headers = "Grpc-Metadata-Cairn-Kept-History: true\r\n".to_owned();
        if let Some(user) = exchange["user"].as_str().filter(|user| !user.is_empty()) {
            headers += &format!("Authorization: {}\r\n", self.token(user)?);
        }
        let response = self.call(exchange["path"].as_str().unwrap(), &headers, &exchange["request"])?;
        for (pointer, recorded) in exchange["fields"].as_object().unwrap() {
            let found = response.pointer(pointer).unwrap_or(&Value::Null);
            if found != recorded {
                return Err(format!("{pointer} is {found}, but was {recorded}").into());
            }
        }
        Ok(())
    }

    fn token(&mut self, user: &str) -> Result<&str, Box<dyn Error>> {
        if !self.tokens.contains_key(user) {
            let response =
                self.call("auth/authenticate", "", &json!({"name": user, "password": PASSWORD}))?;
            let token = response["token"].as_str().ok_or_else(|| format!("the login fails: {response}"))?;
            self.tokens.insert(user.to_owned(), token.to_owned());
        }
        Ok(&self.tokens[user])
    }

    fn call(&self, path: &str, headers: &str, request: &Value) -> Result<Value, Box<dyn Error>> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let body = request.to_string();
        // In HTTP/1.0 a response ends with its connection.
        let head =
            format!("POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n", body.len());
        stream.write_all(format!("{head}{headers}\r\n{body}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(serde_json::from_str(response.split_once("\r\n\r\n").ok_or("the response has no body")?.1)?)
    }
}
