//! `get`, `put`, `del` and `compaction`.

use std::io::{self, Read as _};
use std::time::Duration;

use api::Method;
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RangeStreamResponse,
};
use api::key_range::prefix_end;
use bytes::Bytes;
use futures_util::stream;
use go_compat::flags::{Flag, Flags, Kind};
use go_compat::{int, quote, text};

use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::{BAD_FEATURE, ERROR, Failure};
use crate::base::flags::{flag, int as number, switch, text as words};
use crate::base::output::{Format, Printable, line};
use crate::connection::connected::Connected;

/// The flags of `get`.
pub(crate) const GET_FLAGS: [Flag; 15] = [
    flag("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)"),
    words("order", "Order of results; ASCEND or DESCEND (ASCEND by default)"),
    words("sort-by", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"),
    number("limit", "Maximum number of results"),
    switch("prefix", "Get keys with matching prefix"),
    switch("from-key", "Get keys that are greater than or equal to the given key using byte compare"),
    number("rev", "Specify the kv revision"),
    switch("keys-only", "Get only the keys"),
    switch("count-only", "Get only the count"),
    switch("print-value-only", "Only write values when using the \"simple\" output format"),
    number("min-create-rev", "Minimum create revision"),
    number("max-create-rev", "Maximum create revision"),
    number("min-mod-rev", "Minimum modification revision"),
    number("max-mod-rev", "Maximum modification revision"),
    switch("stream", "Use the RangeStream RPC"),
];

pub(crate) const PUT_FLAGS: [Flag; 4] = [
    flag("lease", Kind::Text, "0", "lease ID (in hexadecimal) to attach to the key"),
    switch("prev-kv", "return the previous key-value pair before modification"),
    switch("ignore-value", "updates the key using its current value"),
    switch("ignore-lease", "updates the key using its current lease"),
];

pub(crate) const DEL_FLAGS: [Flag; 4] = [
    switch("prefix", "delete keys with matching prefix"),
    switch("prev-kv", "return deleted key-value pairs"),
    switch("from-key", "delete keys that are greater than or equal to the given key using byte compare"),
    switch("range", "delete range of keys"),
];

/// The range end that means "no upper bound".
const UNBOUNDED_END: Bytes = Bytes::from_static(b"\0");

const PREFIX_AND_FROM_KEY: &str = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
const TOO_MANY_ARGUMENTS: &str =
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";

/// The `key` and `range_end` of a request, as `--prefix` or `--from-key` selects them. Without either flag,
/// the end is empty, which means the single key.
fn open_range(key: &str, flags: &Flags) -> (Bytes, Bytes) {
    let key = text::bytes(key);
    match (flags.is_set("prefix"), flags.is_set("from-key")) {
        (false, false) => (key, Bytes::new()),
        _ if key.is_empty() => (UNBOUNDED_END, UNBOUNDED_END),
        (true, _) => (key.clone(), prefix_end(&key)),
        (_, true) => (key, UNBOUNDED_END),
    }
}

/// `--consistency`: true for a serializable read.
///
/// # Errors
/// The value is neither `l` nor `s`.
pub(crate) fn is_serializable(flags: &Flags) -> Result<bool, Failure> {
    match flags.text("consistency") {
        "s" => Ok(true),
        "l" => Ok(false),
        other => {
            Err(Failure::new(BAD_FEATURE, format!("unknown consistency flag {}", quote(other.as_bytes()))))
        }
    }
}

/// The request of `get`.
///
/// # Errors
/// The arguments or flags are invalid.
pub(crate) fn get_request(args: &[String], flags: &Flags) -> Result<RangeRequest, Failure> {
    let Some(key) = args.first() else {
        let message = "get command needs one argument as key and an optional argument as range_end";
        return Err(Failure::args(message));
    };
    if flags.is_set("prefix") && flags.is_set("from-key") {
        return Err(Failure::args(PREFIX_AND_FROM_KEY));
    }
    if flags.is_set("keys-only") && flags.is_set("count-only") {
        let message = "`--keys-only` and `--count-only` cannot be set at the same time, choose one";
        return Err(Failure::args(message));
    }
    let serializable = is_serializable(flags)?;
    let (key, mut range_end) = open_range(key, flags);
    if let Some(end) = args.get(1) {
        if !range_end.is_empty() {
            return Err(Failure::args(TOO_MANY_ARGUMENTS));
        }
        range_end = text::bytes(end);
    }
    let bad = |message: String| Failure::new(BAD_FEATURE, message);
    let order = match flags.text("order").to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad(format!("bad sort order {}", flags.text("order")))),
    };
    let target = match flags.text("sort-by").to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad(format!("bad sort target {}", flags.text("sort-by")))),
    };
    // Ascending by key is the default order, so the member need not sort.
    let order = if (target, order) == (SortTarget::Key, SortOrder::Ascend) { SortOrder::None } else { order };
    let revision = |name: &str| flags.int(name).max(0);
    for (min, max, what) in
        [("min-create-rev", "max-create-rev", "Create"), ("min-mod-rev", "max-mod-rev", "Mod")]
    {
        let min = flags.int(min);
        let max = flags.int(max);
        if max > 0 && min > max {
            return Err(bad(format!("getMin{what}Rev(={min}) > getMax{what}Rev(={max})")));
        }
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: flags.int("limit"),
        revision: revision("rev"),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: flags.is_set("keys-only"),
        count_only: flags.is_set("count-only"),
        min_mod_revision: revision("min-mod-rev"),
        max_mod_revision: revision("max-mod-rev"),
        min_create_revision: revision("min-create-rev"),
        max_create_revision: revision("max-create-rev"),
    })
}

pub(crate) async fn get(mut call: Call) -> Result<(), Failure> {
    let request = get_request(&call.args, &call.flags)?;
    let connected = call.connect().await?;
    show_get(&call, &connected, &read(&call, &connected, request).await?)
}

/// Sends the request of `get`.
pub(crate) async fn read(
    call: &Call,
    connected: &Connected,
    request: RangeRequest,
) -> Result<RangeResponse, Failure> {
    match call.flags.is_set("stream") {
        true => get_stream(connected, request).await,
        false => Ok(connected.send(request).await?),
    }
}

/// Prints the response to `get` in the form that its flags select.
pub(crate) fn show_get(call: &Call, connected: &Connected, response: &RangeResponse) -> Result<(), Failure> {
    if call.flags.is_set("count-only") && connected.output.format != Format::Fields {
        return Err(Failure::args("--count-only is only for `--write-out=fields`"));
    }
    if call.flags.is_set("print-value-only") {
        if connected.output.format != Format::Simple {
            return Err(Failure::args("print-value-only is only for `--write-out=simple`"));
        }
        return connected.output.values_only().show(&Printable::Get(response));
    }
    connected.show(&Printable::Get(response))
}

/// Reads with the RangeStream RPC, and joins the parts.
async fn get_stream(connected: &Connected, request: RangeRequest) -> Result<RangeResponse, Failure> {
    use crate::base::client::Error;
    let reading = async {
        let request = stream::iter([request]);
        let mut pieces =
            connected.client.open::<_, RangeStreamResponse>(Method::RangeStream, request, false).await?;
        let mut all = RangeResponse::default();
        while let Some(piece) = pieces.message().await.map_err(Error::Refused)? {
            let Some(piece) = piece.range_response else { continue };
            all.kvs.extend(piece.kvs);
            all.header = piece.header.or(all.header);
            all.more |= piece.more;
            all.count = all.count.max(piece.count);
        }
        Ok::<_, Error>(all)
    };
    match connected.until {
        Some(until) => tokio::time::timeout_at(until, reading).await.unwrap_or(Err(Error::Late)),
        None => reading.await,
    }
    .map_err(Failure::from)
}

/// The request of `put`. Reads the value from standard input if it is not given.
///
/// # Errors
/// The arguments or flags are invalid.
pub(crate) fn put_request(args: &[String], flags: &Flags) -> Result<PutRequest, Failure> {
    let usage_error = || Failure::args("put command needs 1 argument and input from stdin or 2 arguments");
    let key = args.first().ok_or_else(usage_error)?;
    let ignore_value = flags.is_set("ignore-value");
    if ignore_value && args.len() > 1 {
        return Err(Failure::args("put command needs only 1 argument when 'ignore-value' is set"));
    }
    let value = match args.get(1) {
        _ if ignore_value => Bytes::new(),
        Some(value) => text::bytes(value),
        None => {
            let mut value = Vec::new();
            io::stdin().lock().read_to_end(&mut value)?;
            if value.is_empty() {
                return Err(usage_error());
            }
            value.into()
        }
    };
    let lease = int(flags.text("lease"), 16)
        .map_err(|message| Failure::args(format!("bad lease ID ({message}), expecting ID in Hex")))?;
    Ok(PutRequest {
        key: text::bytes(key),
        value,
        lease,
        prev_kv: flags.is_set("prev-kv"),
        ignore_value,
        ignore_lease: flags.is_set("ignore-lease"),
    })
}

pub(crate) async fn put(mut call: Call) -> Result<(), Failure> {
    let request = put_request(&call.args, &call.flags)?;
    let connected = call.connect().await?;
    let response = connected.send(request).await?;
    connected.show(&Printable::Put(&response))
}

/// The request of `del`. As in etcdctl, a range without `--range` prints a warning and waits two seconds.
///
/// # Errors
/// The arguments or flags are invalid.
pub(crate) async fn del_request(args: &[String], flags: &Flags) -> Result<DeleteRangeRequest, Failure> {
    let (key, end) = match args {
        [key] => (key, None),
        [key, end] => (key, Some(end)),
        _ => {
            let message = "del command needs one argument as key and an optional argument as range_end";
            return Err(Failure::args(message));
        }
    };
    if flags.is_set("prefix") && flags.is_set("from-key") {
        return Err(Failure::args(PREFIX_AND_FROM_KEY));
    }
    let (start, mut range_end) = open_range(key, flags);
    if let Some(end) = end {
        if !range_end.is_empty() {
            return Err(Failure::args(TOO_MANY_ARGUMENTS));
        }
        range_end = text::bytes(end);
        if !flags.is_set("range") {
            eprintln!(
                "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 \
                 seconds to cancel. You can provide `--range` flag to avoid the delay.",
                quote(&text::bytes(key)),
                quote(&text::bytes(end))
            );
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }
    Ok(DeleteRangeRequest { key: start, range_end, prev_kv: flags.is_set("prev-kv") })
}

pub(crate) async fn del(mut call: Call) -> Result<(), Failure> {
    let request = del_request(&call.args, &call.flags).await?;
    let connected = call.connect().await?;
    let response = connected.send(request).await?;
    connected.show(&Printable::Del(&response))
}

pub(crate) async fn compaction(mut call: Call) -> Result<(), Failure> {
    let [revision] = &call.args[..] else {
        return Err(Failure::args("compaction command needs 1 argument"));
    };
    let revision = int(revision, 10).map_err(|error| Failure::new(ERROR, error.to_string()))?;
    let physical = call.flags.is_set("physical");
    // Under the name `cairn`, `--physical` also erases the compacted revisions that `--keep-history` would
    // retain. Despite its name, the client setting `reads_kept_history` also makes a compaction apply to
    // those revisions.
    let erases = physical && is_etcdctl_alias(call.command());
    let (settings, _) = call.settings().await?;
    let until = Some(tokio::time::Instant::now() + call.timeout());
    let client = call.client(&client::Settings { reads_kept_history: erases, ..settings }).await?;
    client.call(CompactionRequest { revision, physical }, until).await.map_err(|error| {
        let advice = "; --physical also erases kept history, which needs the role root";
        let is_denied = erases && error.is(api::Error::PermissionDenied);
        format!("{error}{}", if is_denied { advice } else { "" })
    })?;
    line(&format!("compacted revision {revision}"))
}
