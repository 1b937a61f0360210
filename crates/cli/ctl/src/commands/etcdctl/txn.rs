//! `txn`: a transaction with comparisons and requests from standard input.

use std::io::{self, BufRead as _, BufReader};
use std::sync::{Arc, Mutex, PoisonError};

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, RequestOp, TxnRequest};
use go_compat::flags::Flags;
use go_compat::{int, quote, text};
use tokio::task::spawn_blocking;

use super::kv;
use super::split_words::{scan_quoted, split_words};
use crate::base::command::{Call, Command};
use crate::base::failure::{Failure, INVALID_INPUT};
use crate::base::output::Printable;

pub(crate) async fn txn(mut call: Call) -> Result<(), Failure> {
    if !call.args.is_empty() {
        return Err(Failure::args("txn command does not accept argument"));
    }
    let connected = call.connect_waiting().await?;
    let interactive = call.flags.is_set("interactive");
    let lines = Lines(Arc::new(Mutex::new(BufReader::new(io::stdin()))));
    let prompt = |message: &str| if interactive { crate::base::output::line(message) } else { Ok(()) };
    let wrong = |message: String| Failure::new(INVALID_INPUT, message);
    let mut request = TxnRequest::default();
    prompt("compares:")?;
    while let Some(line) = lines.next().await? {
        request.compare.push(compare(&line).map_err(wrong)?);
    }
    prompt("success requests (get, put, del):")?;
    while let Some(line) = lines.next().await? {
        request.success.push(operation(&line, call.root).await?);
    }
    prompt("failure requests (get, put, del):")?;
    while let Some(line) = lines.next().await? {
        request.failure.push(operation(&line, call.root).await?);
    }
    // The request has no deadline, because typing the input and receiving the response can take any time.
    let response = connected.client.call(request, None).await?;
    connected.show(&Printable::Txn(&response))
}

/// Standard input, behind a buffer of its own, as in etcdctl. A `put` without a value reads its value from
/// standard input directly, and so does not consume the lines that are already in this buffer.
struct Lines(Arc<Mutex<BufReader<io::Stdin>>>);

impl Lines {
    /// Reads the next line of a list, or returns `None` at the empty line that ends the list. If the line has
    /// not arrived yet, another thread waits for it, so that the runtime keeps serving the connections
    /// meanwhile, and notices if a member stops.
    async fn next(&self) -> Result<Option<String>, Failure> {
        let has_arrived = self.0.lock().unwrap_or_else(PoisonError::into_inner).buffer().contains(&b'\n');
        let input = Arc::clone(&self.0);
        let read = move || {
            let mut line = Vec::new();
            input.lock().unwrap_or_else(PoisonError::into_inner).read_until(b'\n', &mut line).map(|_| line)
        };
        let mut line =
            if has_arrived { read()? } else { spawn_blocking(read).await.map_err(io::Error::other)?? };
        if line.pop() != Some(b'\n') {
            return Err(Failure::new(INVALID_INPUT, "EOF"));
        }
        // `text::of` keeps bytes that are not UTF-8, in an escaped form.
        let line = text::of(&line).trim().to_owned();
        Ok((!line.is_empty()).then_some(line))
    }
}

/// Parses a comparison such as `value("key") = "x"`, as Go scans `%q) %s %q`. Any Unicode white space
/// separates its parts, whereas only ASCII white space separates the words of a request.
fn compare(line: &str) -> Result<Compare, String> {
    let malformed = || format!("malformed comparison: {line}");
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    // The error has the parts that were scanned so far, as in etcdctl.
    let got = |key: &[u8], sign: &str| format!("{}; got {target}({}) {sign} \"\"", malformed(), quote(key));
    let (key, rest) = scan_quoted(rest.trim_start()).ok_or_else(|| got(b"", ""))?;
    let rest = rest.strip_prefix(')').filter(|rest| rest.starts_with(char::is_whitespace));
    let rest = rest.ok_or_else(|| got(&key, ""))?.trim_start();
    let (sign, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let (value, _) = scan_quoted(rest.trim_start()).ok_or_else(|| got(&key, sign))?;
    let text = String::from_utf8_lossy(&value);
    let number = |base| int(&text, base).map_err(|_| format!("invalid txn compare request: {line}"));
    let (target, union) = match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => return Err(format!("{} (unknown target {target})", malformed())),
    };
    let result = match sign {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(format!("{} (unknown operator {sign})", malformed())),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Parses a `get`, `put` or `del`, written as on a command line.
async fn operation(line: &str, root: &'static Command) -> Result<RequestOp, Failure> {
    let words = split_words(line).map_err(|message| Failure::new(INVALID_INPUT, message))?;
    let wrong = |what: &str| Failure::new(INVALID_INPUT, format!("invalid txn {what}: {line}"));
    if words.len() < 2 {
        return Err(wrong("compare request"));
    }
    let (path, rest) = go_compat::command::find(root, &words);
    let (Some(command), true) = (path.get(1), path.len() == 2) else { return Err(wrong("request")) };
    let mut flags = Flags::new(command.flags.iter().collect());
    let args = flags.parse(&rest).map_err(|_| wrong("request"))?;
    let request = match command.name() {
        "get" => Request::RequestRange(kv::get_request(&args, &flags)?),
        "put" => Request::RequestPut(kv::put_request(&args, &flags)?),
        "del" => Request::RequestDeleteRange(kv::del_request(&args, &flags).await?),
        _ => return Err(wrong("request")),
    };
    Ok(RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn comparisons_name_a_key_a_sign_and_a_value() {
        let read = compare(r#"mod("a b") > "5""#).unwrap();
        assert_eq!(read.target_union, Some(TargetUnion::ModRevision(5)));
        assert_eq!((&read.key[..], read.result()), (&b"a b"[..], CompareResult::Greater));
        let read = compare(r#"val("\x00")  != "\"""#).unwrap();
        assert_eq!((&read.key[..], read.target_union), (&b"\0"[..], Some(TargetUnion::Value("\"".into()))));
        assert_eq!(compare("mod(`a b`)\t>\u{3000}`5`"), compare(r#"mod("a b") > "5""#));
        for (line, message) in [
            ("foo", "malformed comparison: foo"),
            (r#"mod("a")> "5""#, r#"malformed comparison: mod("a")> "5"; got mod("a")  """#),
            ("colour(\"a\") = \"1\"", "malformed comparison: colour(\"a\") = \"1\" (unknown target colour)"),
            ("version(\"a\") = \"x\"", "invalid txn compare request: version(\"a\") = \"x\""),
        ] {
            assert_eq!(compare(line).unwrap_err(), message);
        }
    }
}
