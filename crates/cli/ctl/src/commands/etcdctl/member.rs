//! `member add`, `remove`, `update`, `promote` and `list`.

use api::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    StatusRequest,
};
use go::{quote, uint};

use super::kv::is_serializable;
use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::output::{Format, Printable, line, text};

/// The member id, which is the only argument.
fn id(call: &Call) -> Result<u64, Failure> {
    let [id] = &call.args[..] else { return Err(Failure::args("member ID is not provided")) };
    uint(id, 16)
        .map_err(|message| Failure::args(format!("bad member ID arg ({message}), expecting ID in Hex")))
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
    let answer = connected.ask(MemberAddRequest { peer_ur_ls: urls, is_learner }).await?;
    connected.show(&Printable::MemberAdd(&answer))?;
    if connected.output.format != Format::Simple {
        return Ok(());
    }
    // The settings for starting the new member.
    let new = answer.member.as_ref().map_or(0, |member| member.id);
    let founders = answer.members.iter().flat_map(|member| {
        let called = if member.id == new { &name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{called}={url}"))
    });
    let founders = founders.collect::<Vec<_>>().join(",");
    text(&format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        quote(name.as_bytes()),
        quote(founders.as_bytes()),
        quote(call.flags.text("peer-urls").as_bytes())
    ))
}

/// With `--if-exists` the command can be repeated, as a job of Kubernetes may be.
pub(crate) async fn remove(mut call: Call) -> Result<(), Failure> {
    let given = id(&call);
    let may_be_gone = call.flags.is_set("if-exists");
    let connected = match (&given, &call.args[..]) {
        (Ok(_), _) | (_, [_]) => call.connect().await?,
        _ => return given.map(|_| ()),
    };
    let id = match given {
        Ok(id) => id,
        // etcdctl accepts ids alone. Cairn also accepts names, which are easier to know for a lost machine.
        Err(failure) => {
            let Ok(list) = connected.ask(MemberListRequest { linearizable: true }).await else {
                return Err(failure);
            };
            match list.members.iter().find(|member| member.name == call.args[0]) {
                Some(member) => member.id,
                None if may_be_gone => {
                    return line(&format!(
                        "Member {} is not in the cluster; nothing was removed",
                        call.args[0]
                    ));
                }
                None => return Err(failure),
            }
        }
    };
    match connected.ask(MemberRemoveRequest { id }).await {
        Err(error) if may_be_gone && error.is(api::Error::MemberNotFound) => {
            line(&format!("Member {id:x} is not in the cluster; nothing was removed"))
        }
        answer => connected.show(&Printable::MemberRemove(id, &answer?)),
    }
}

pub(crate) async fn update(mut call: Call) -> Result<(), Failure> {
    let (id, peer_ur_ls) = (id(&call)?, peer_urls(&call)?);
    let connected = call.connect().await?;
    let answer = connected.ask(MemberUpdateRequest { id, peer_ur_ls }).await?;
    connected.show(&Printable::MemberUpdate(id, &answer))
}

pub(crate) async fn promote(mut call: Call) -> Result<(), Failure> {
    let id = id(&call)?;
    let connected = call.connect().await?;
    let answer = match connected.ask(MemberPromoteRequest { id }).await {
        // A follower cannot forward a client's certificate, and not every leader relies on its check.
        Err(error) if error.is(api::Error::NotLeader) => {
            let leader = connected.ask(StatusRequest {}).await?.leader;
            let members = connected.ask(MemberListRequest { linearizable: false }).await?.members;
            let mut urls =
                members.into_iter().filter(|one| one.id == leader).flat_map(|one| one.client_ur_ls);
            let url = urls.find(|url| url.starts_with("https://")).ok_or(error)?;
            call.client(&connected.settings.at(&url))
                .await?
                .ask(MemberPromoteRequest { id }, connected.until)
                .await?
        }
        answer => answer?,
    };
    connected.show(&Printable::MemberPromote(id, &answer))
}

pub(crate) async fn list(mut call: Call) -> Result<(), Failure> {
    let linearizable = !is_serializable(&call.flags)?;
    let connected = call.connect().await?;
    let answer = connected.ask(MemberListRequest { linearizable }).await?;
    connected.show(&Printable::MemberList(&answer))
}
