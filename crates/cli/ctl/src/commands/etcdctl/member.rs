//! `member add`, `remove`, `update`, `promote` and `list`.

use api::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, StatusRequest,
};
use go_compat::{quote, uint};
use tokio::time::Instant;

use super::kv::is_serializable;
use crate::base::client::Client;
use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::Failure;
use crate::base::output::{Format, Printable, line, text};
use crate::connection::connected::Connected;

/// The member's ID or name, which is the only argument.
fn argument(call: &Call) -> Result<String, Failure> {
    let [word] = &call.args[..] else { return Err(Failure::args("member ID is not provided")) };
    Ok(word.clone())
}

/// Finds the ID of the member that `word` names. Returns `None` if `word` is neither a number nor a member's
/// name. etcd's etcdctl accepts only IDs, but an operator is more likely to know the name of a lost machine.
/// When the binary runs as `etcdctl`, a hexadecimal number is always an ID. When it runs as `cairn`,
/// [`choose`] decides.
pub(super) async fn find(
    call: &Call,
    client: &Client,
    until: Option<Instant>,
    word: &str,
) -> Result<Option<u64>, Failure> {
    // An empty word is refused. A member that has never started has an empty name, and an unset shell
    // variable must not select it.
    if word.is_empty() {
        return Err(unknown(call, word));
    }
    let number = uint(word, 16).ok();
    if number.is_some() && !is_etcdctl_alias(call.command()) {
        return Ok(number);
    }
    // If `word` can be an ID, a failure to list the members is ignored, because the caller's request for that
    // ID then reports what is wrong with the cluster.
    let members = match client.call(MemberListRequest { linearizable: number.is_none() }, until).await {
        Err(_) if number.is_some() => return Ok(number),
        list => list?.members,
    };
    choose(&members, word)
}

/// Resolves `word` in a member list. A name such as `db1` is also a hexadecimal number, so an existing ID
/// wins, then a name, and then the bare number.
fn choose(members: &[Member], word: &str) -> Result<Option<u64>, Failure> {
    let number = uint(word, 16).ok();
    if members.iter().any(|member| Some(member.id) == number) {
        return Ok(number);
    }
    match Vec::from_iter(members.iter().filter(|member| member.name == word))[..] {
        [] => Ok(number),
        [member] => Ok(Some(member.id)),
        _ => Err(Failure::args(format!(
            "several members have the name {word:?}. Pass an ID, which `member list` shows"
        ))),
    }
}

/// The error for a word that [`find`] cannot resolve. When run as `etcdctl`, the error has etcdctl's text.
pub(super) fn unknown(call: &Call, word: &str) -> Failure {
    if let (Err(why), false) = (uint(word, 16), call.program() == "cairn") {
        return Failure::args(match call.command().usage.starts_with("move-leader") {
            true => why.to_string(),
            false => format!("bad member ID arg ({why}), expecting ID in Hex"),
        });
    }
    Failure::args(format!(
        "no member has the name or the hexadecimal ID {word:?}. `member list` shows both; a member that has \
         never started has only an ID"
    ))
}

/// Connects, and finds the member that the argument names.
async fn connect_for(call: &mut Call, word: &str) -> Result<(Connected, Option<u64>), Failure> {
    let connected = call.connect().await?;
    let id = find(call, &connected.client, connected.until, word).await?;
    Ok((connected, id))
}

fn peer_urls(call: &Call) -> Result<Vec<String>, Failure> {
    match call.flags.text("peer-urls") {
        "" => Err(Failure::args("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

pub(crate) async fn add(mut call: Call) -> Result<(), Failure> {
    let name = match &call.args[..] {
        [] => return Err(Failure::args("member name not provided")),
        [name] => name.clone(),
        several => {
            let urls = several.iter().filter(|word| word.to_lowercase().starts_with("http"));
            let hints: String = urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            return Err(Failure::args(format!("too many arguments{hints}")));
        }
    };
    let urls = peer_urls(&call)?;
    let connected = call.connect().await?;
    let is_learner = call.flags.is_set("learner");
    let response = connected.send(MemberAddRequest { peer_ur_ls: urls, is_learner }).await?;
    connected.show(&Printable::MemberAdd(&response))?;
    if connected.output.format != Format::Simple {
        return Ok(());
    }
    // The settings for starting the new member.
    let new = response.member.as_ref().map_or(0, |member| member.id);
    let initial_cluster = response.members.iter().flat_map(|member| {
        let member_name = if member.id == new { &name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{member_name}={url}"))
    });
    let initial_cluster = initial_cluster.collect::<Vec<_>>().join(",");
    text(&format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        quote(name.as_bytes()),
        quote(initial_cluster.as_bytes()),
        quote(call.flags.text("peer-urls").as_bytes())
    ))
}

/// Runs `member remove`. With `--if-exists`, an unknown member is not an error, so that a script can be
/// repeated.
pub(crate) async fn remove(mut call: Call) -> Result<(), Failure> {
    let word = argument(&call)?;
    let may_be_gone = call.flags.is_set("if-exists");
    let (connected, id) = connect_for(&mut call, &word).await?;
    let id = match id {
        None if may_be_gone => {
            return line(&format!("Member {word} is not in the cluster; nothing was removed"));
        }
        id => id.ok_or_else(|| unknown(&call, &word))?,
    };
    match connected.send(MemberRemoveRequest { id }).await {
        Err(error) if may_be_gone && error.is(api::Error::MemberNotFound) => {
            line(&format!("Member {id:x} is not in the cluster; nothing was removed"))
        }
        response => connected.show(&Printable::MemberRemove(id, &response?)),
    }
}

pub(crate) async fn update(mut call: Call) -> Result<(), Failure> {
    let word = argument(&call)?;
    let peer_ur_ls = peer_urls(&call)?;
    let (connected, id) = connect_for(&mut call, &word).await?;
    let id = id.ok_or_else(|| unknown(&call, &word))?;
    let response = connected.send(MemberUpdateRequest { id, peer_ur_ls }).await?;
    connected.show(&Printable::MemberUpdate(id, &response))
}

pub(crate) async fn promote(mut call: Call) -> Result<(), Failure> {
    let word = argument(&call)?;
    let (connected, id) = connect_for(&mut call, &word).await?;
    let id = id.ok_or_else(|| unknown(&call, &word))?;
    let response = match connected.send(MemberPromoteRequest { id }).await {
        // A follower cannot pass a client's certificate on to the leader, and the leader may not trust the
        // follower's own check of that certificate. The follower then cannot forward the promotion, and
        // returns `NotLeader`. So this command sends the request to the leader's TLS address directly.
        Err(error) if error.is(api::Error::NotLeader) => {
            let leader = connected.send(StatusRequest {}).await?.leader;
            let members = connected.send(MemberListRequest { linearizable: false }).await?.members;
            let mut urls =
                members.into_iter().filter(|one| one.id == leader).flat_map(|one| one.client_ur_ls);
            let url = urls.find(|url| url.starts_with("https://")).ok_or(error)?;
            call.client(&connected.settings.at(&url))
                .await?
                .call(MemberPromoteRequest { id }, connected.until)
                .await?
        }
        response => response?,
    };
    connected.show(&Printable::MemberPromote(id, &response))
}

pub(crate) async fn list(mut call: Call) -> Result<(), Failure> {
    let linearizable = !is_serializable(&call.flags)?;
    let connected = call.connect().await?;
    let response = connected.send(MemberListRequest { linearizable }).await?;
    connected.show(&Printable::MemberList(&response))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_names_at_most_one_member() {
        let members = [(0xa, "m1"), (0xb, "db1"), (0xc, "a"), (0xe, "twin"), (0xf, "twin")]
            .map(|(id, name)| Member { id, name: name.to_owned(), ..Member::default() });
        for (word, id) in
            [("m1", Some(0xa)), ("db1", Some(0xb)), ("a", Some(0xa)), ("1", Some(1)), ("m2", None)]
        {
            assert_eq!(choose(&members, word).ok(), Some(id), "{word}");
        }
        assert!(choose(&members, "twin").is_err());
    }
}
