//! `tenant`: prefixes with a quota, and how `status` and `du` show them.

mod export;
mod plan;
mod user;

use std::cmp::Reverse;

use api::cairnpb::{ChangeTenantRequest, ChangeTenantResponse, OverviewResponse, Tenant};
use api::tenants::WARN_PERCENT;
use apply::tenancy::{Tenants, ends_with_separator};
use go_compat::flags::Flags;

use self::plan::{Change, Step};
use crate::base::client::Error;
use crate::base::command::{Call, Command, Run};
use crate::base::failure::{ERROR, Failure};
use crate::base::flags::text;
use crate::base::human;
use crate::base::output;
use crate::base::table::Table;
use crate::connection::cluster::Cluster;
use crate::connection::link::{failure, is_unknown_rpc};

/// The most tenants that `status` lists.
const MAX_LISTED_TENANTS: usize = 10;

const SET: &str = r#"Creates a tenant, or changes it. A new one needs --prefix and --quota. Flags that
are left out keep their values. Prefixes may nest behind a slash or a colon.
With a user, a new prefix such as /shop becomes /shop/, so that it does not
cover /shop2.

At its quota, the tenant's new keys are refused with "database space exceeded".
No alarm is raised, and its keys can still be deleted.

--write-rate protects the kept history of all tenants. It allows bursts of ten
seconds. Faster writes wait, and get "too many requests" after two seconds.

Compactions by the tenant's user apply only to that tenant. The user gets the
role tenant-NAME, which can read and write the prefix. A missing user is added
without a password, and can only log in with a client certificate. For a
password, add the user first, with `cairn user add`.

Only --user adds the user and grants the role. A new --prefix moves the role to
the prefix, and revokes its permissions elsewhere. The command prints each
revoked permission. A read-only role stays read-only. If the command is
interrupted, run the same line again. A different `tenant set` for that tenant
abandons the move, and leaves the role only the prefix that the tenant then has.

Here --user is not the login. Log in with a client certificate, ETCDCTL_USER or
--login."#;

const SET_EXAMPLE: &str = r#"  cairn tenant set reports --prefix /registry/reports.kyverno.io/ --quota 500MiB
  cairn tenant set shop --prefix /shop/ --quota 400MiB --user shop
  cairn tenant set shop --quota 1GiB --write-rate 200KiB --login root"#;

const LIST: &str = r#"Lists the tenants in the order of their prefixes.

SIZE is the size of the existing keys, as in `cairn du`. REFUSALS counts the
writes that the members have refused since they started. A ! marks a tenant that
has used 80% of its quota."#;

const EXPORT: &str = r#"Writes the keys of a tenant and their leases as an etcd snapshot, for `etcdutl
snapshot restore` or `cairn snapshot restore`.

The keys are those of one revision, and keep their names and revisions. Earlier
revisions are marked as compacted. The snapshot has no users, and authentication
is off in it. The directory of the file also needs room for a temporary copy of
the keys."#;

pub(super) const COMMAND: Command = Command {
    usage: "tenant",
    short: "Manages prefixes with a quota",
    shared: &[text("login", "username[:password] to log in with (prompt if password is not supplied)")],
    below: &[
        Command {
            usage: "set <name>",
            short: "Creates or changes a tenant: a prefix with a quota, and optionally a user",
            long: SET,
            example: SET_EXAMPLE,
            flags: &[
                text("prefix", "the prefix of the tenant's keys, such as /shop/"),
                text("quota", "maximum total size of the tenant's keys and values, such as 500MiB"),
                text("user", "the tenant's user, or \"\" for none"),
                text(
                    "write-rate",
                    "maximum bytes that the tenant writes per second, such as 200KiB, or 0 for no limit",
                ),
            ],
            run: Some(Run::Client(|call| Box::pin(set(call)))),
            ..Command::NONE
        },
        Command {
            usage: "list",
            short: "Lists the tenants with their sizes, quotas and refusals",
            long: LIST,
            run: Some(Run::Client(|call| Box::pin(list(call)))),
            ..Command::NONE
        },
        Command::leaf(
            "remove <name>",
            "Removes a tenant, but keeps its keys, user and role",
            Run::Client(|call| Box::pin(remove(call))),
        ),
        Command {
            usage: "export <name> <file>",
            short: "Writes the keys of a tenant as an etcd snapshot",
            long: EXPORT,
            run: Some(Run::Client(|call| Box::pin(export::export(call)))),
            ..Command::NONE
        },
    ],
    ..Command::NONE
};

async fn set(mut call: Call) -> Result<(), Failure> {
    if call.flags.each("user").iter().any(|user| user.contains(':')) {
        return Err(Failure::args(
            "in tenant set, --user names the tenant's user, and cannot contain a colon; to log in, use \
             --login USER:PASSWORD",
        ));
    }
    let [name] = &call.args[..] else { return Err(Failure::args("tenant set needs one name")) };
    let given = |flag| call.flags.is_given(flag).then(|| call.flags.text(flag));
    let write_rate =
        given("write-rate").map(|text| size("write-rate", text.trim_end_matches("/s"))).transpose()?;
    let request = ChangeTenantRequest {
        name: name.clone(),
        prefix: given("prefix").map(go_compat::text::bytes),
        quota: given("quota").map(|text| size("quota", text)).transpose()?,
        write_rate,
        user: given("user").map(str::to_owned),
        remove: false,
    };
    let cluster = connect(&mut call).await?;
    let is_json = cluster.output.is_json("tenant set")?;
    let known = cluster.send(api::cairnpb::OverviewRequest {}).await.map_err(refusal)?.tenants;
    // Validate the request against the existing tenants, and derive the writes from the current role and
    // user.
    let planned = Change::new(&Tenants::reported(&known), request)?;
    let steps = planned.steps(&user::read(&cluster, &planned).await.map_err(refusal)?)?;
    let changes_access = steps.iter().any(|step| !matches!(step, Step::Save(_)));
    let mut notes = Vec::new();
    let saved = write(&cluster, &planned, steps, &mut notes).await;
    let shown = saved.and_then(|response| show_saved(&response, is_json).map(|()| response));
    notes.iter().for_each(|note| eprintln!("{note}"));
    let tenant = shown?.after.unwrap_or_default();
    if !ends_with_separator(&tenant.prefix) {
        let longer = human::key(&[&tenant.prefix, &b"2/"[..]].concat());
        eprintln!(
            "The prefix ends with neither a slash nor a colon, so it also covers keys such as {longer}."
        );
    }
    if tenant.bytes >= tenant.quota {
        eprintln!(
            "The tenant is over its quota already, so its new keys are refused. Raise --quota, or delete \
             some of its keys."
        );
    }
    if let Some(warning) = cluster.link().overview().await.ok().and_then(|own| own.quota_warning()) {
        eprintln!("{warning}");
    }
    user::report(&cluster, &planned, changes_access).await.map_err(failure)?;
    Ok(())
}

/// Performs the steps of a change, and collects in `notes` the messages for the operator.
async fn write(
    cluster: &Cluster,
    planned: &Change,
    steps: Vec<Step>,
    notes: &mut Vec<String>,
) -> Result<ChangeTenantResponse, Failure> {
    let mut saved: Option<ChangeTenantResponse> = None;
    for (taken, step) in steps.into_iter().enumerate() {
        let written = match step {
            Step::Save(request) => change(cluster, request).await.map(|response| {
                // A change may be saved in two requests. The result has the state before the first one.
                let before = saved.take().map_or(response.before, |first| first.before);
                saved = Some(ChangeTenantResponse { before, ..response });
            }),
            step => user::write(cluster, &planned.after, step)
                .await
                .map(|note| notes.extend(note))
                .map_err(refusal),
        };
        let advice = if taken > 0 { "; the change is unfinished, so run the same command again" } else { "" };
        written.map_err(|Failure { message, code }| Failure {
            message: message.map(|why| why + advice),
            code,
        })?;
    }
    Ok(saved.unwrap_or_default())
}

fn show_saved(response: &ChangeTenantResponse, is_json: bool) -> Result<(), Failure> {
    let tenant = response.after.as_ref().ok_or_else(|| {
        Failure::new(
            ERROR,
            "another client removed the tenant while this command ran; run the command again to create it",
        )
    })?;
    let Tenant { name, prefix, user, .. } = tenant;
    let (shown, size, quota) = (human::key(prefix), human::size(tenant.bytes), human::size(tenant.quota));
    output::line(&if is_json {
        output::message("cairnpb.ChangeTenantResponse", response)
    } else {
        let user =
            if user.is_empty() { "no user".to_owned() } else { format!("user {}", human::one_line(user)) };
        let rate = shown_rate(tenant).map(|rate| format!(", write rate {rate}")).unwrap_or_default();
        format!("Tenant {name}: prefix {shown}, {size} of {quota} ({}%), {user}{rate}", tenant.percent())
    })
}

fn shown_rate(tenant: &Tenant) -> Option<String> {
    (tenant.write_rate > 0).then(|| format!("{}/s", human::size(tenant.write_rate)))
}

fn size(flag: &str, text: &str) -> Result<i64, Failure> {
    let bytes = go_compat::size::parse(text.trim()).and_then(|bytes| i64::try_from(bytes).ok());
    bytes.ok_or_else(|| Failure::args(format!("--{flag}: {text:?} is not a size such as 500MiB or 2GB")))
}

async fn remove(mut call: Call) -> Result<(), Failure> {
    let [name] = &call.args[..] else { return Err(Failure::args("tenant remove needs one name")) };
    let request = ChangeTenantRequest { name: name.clone(), remove: true, ..ChangeTenantRequest::default() };
    let cluster = connect(&mut call).await?;
    let is_json = cluster.output.is_json("tenant remove")?;
    let response = change(&cluster, request).await?;
    if is_json {
        return output::line(&output::message("cairnpb.ChangeTenantResponse", &response));
    }
    let Tenant { name, prefix, user, .. } = response.before.unwrap_or_default();
    output::line(&format!(
        "Removed tenant {name}. The keys under {} were not deleted.",
        human::key(&prefix)
    ))?;
    if user.is_empty() {
        return Ok(());
    }
    let user = human::one_line(&user);
    let role = plan::role(&name);
    output::line(&format!("User {user} and role {role} still exist, but the user can no longer compact."))
}

async fn list(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("tenant list accepts only flags, not {word:?}")));
    }
    take_login(&mut call)?;
    let cluster = Cluster::connect(&mut call).await?;
    let own = cluster.send(api::cairnpb::OverviewRequest {}).await.map_err(refusal)?;
    let all = OverviewResponse {
        header: own.header,
        history: own.history.clone(),
        tenants: of_all_members(&cluster, &own).await,
        ..OverviewResponse::default()
    };
    table(&all.tenants).show(&cluster.output, || output::message("cairnpb.OverviewResponse", &all))?;
    if all.tenants.is_empty() {
        eprintln!("There are no tenants. `cairn tenant set` creates one.");
    }
    for warning in own.history_warning().into_iter().chain(own.quota_warning()) {
        eprintln!("{warning}");
    }
    cluster.finish()
}

/// Replaces the call's flags by the global flags alone, with the value of `--login` as `--user`. Without
/// `--login`, `--user` stays the login, except in `tenant set`, where it names the tenant's user. The caller
/// must read the command's own flags first.
fn take_login(call: &mut Call) -> Result<(), Failure> {
    let login = if call.name == "set" || call.flags.is_given("login") { "login" } else { "user" };
    let mut flags = Flags::new(call.root.shared.iter().collect());
    for flag in call.root.shared {
        for value in call.flags.each(if flag.name == "user" { login } else { flag.name }) {
            flags.set(flag, value).map_err(|error| Failure::args(error.to_string()))?;
        }
    }
    call.flags = flags;
    Ok(())
}

/// Connects to a voting member with current data.
async fn connect(call: &mut Call) -> Result<Cluster, Failure> {
    take_login(call)?;
    let cluster = Cluster::connect_to_voter(call).await.map_err(with_login_hint)?;
    cluster.require_current()?;
    Ok(cluster)
}

async fn change(cluster: &Cluster, request: ChangeTenantRequest) -> Result<ChangeTenantResponse, Failure> {
    // The request is not retried, because a second response would lack the tenant's previous state.
    cluster.link().send(request).await.map_err(refusal)
}

/// Converts the error of an RPC about tenants into the command's failure.
fn refusal(error: Error) -> Failure {
    match &error {
        _ if is_unknown_rpc(&error) => {
            Failure::new(ERROR, "this member does not support tenants: it runs etcd")
        }
        // A message that is not one of etcd's errors comes from Cairn's checks of tenants, and is shown
        // without a gRPC code.
        Error::Refused(status) if !client::is_known(status.message()) => {
            Failure::new(ERROR, status.message())
        }
        _ => with_login_hint(failure(error)),
    }
}

/// Makes an error's advice name `--login`, which the `tenant` commands use for the login in place of
/// `--user`.
fn with_login_hint(failure: Failure) -> Failure {
    Failure { message: failure.message.map(|why| why.replace("--user root", "--login root")), ..failure }
}

/// The tenants, with the counters of all members summed. `own` is the overview of the member in use.
async fn of_all_members(cluster: &Cluster, own: &OverviewResponse) -> Vec<Tenant> {
    if own.tenants.is_empty() {
        return Vec::new();
    }
    let id = |one: &OverviewResponse| one.header.unwrap_or_default().member_id;
    // `rows` scans the cluster, and returns one row for each member.
    let rows = cluster.rows().await.into_iter().flat_map(|(rows, _)| rows);
    let all: Vec<OverviewResponse> = rows.filter_map(|row| row.overview.ok()).collect();
    merged(&Vec::from_iter(all.iter().filter(|other| id(other) != id(own)).chain([own])))
}

/// The tenants of the member with the highest applied index, with the refusals and delays of all members
/// summed.
fn merged(overviews: &[&OverviewResponse]) -> Vec<Tenant> {
    // The overview of an etcd member has no tenants.
    let newest = overviews.iter().max_by_key(|one| (!one.cairn_version.is_empty(), one.applied_index));
    let mut tenants = newest.map(|newest| newest.tenants.clone()).unwrap_or_default();
    for tenant in &mut tenants {
        let reports = overviews.iter().flat_map(|one| &one.tenants).filter(|other| other.name == tenant.name);
        let reports: Vec<&Tenant> = reports.collect();
        tenant.refusals = reports.iter().map(|other| other.refusals).sum();
        tenant.delays = reports.iter().map(|other| other.delays).sum();
    }
    tenants
}

fn table(tenants: &[Tenant]) -> Table {
    let has_rates = tenants.iter().any(|tenant| tenant.write_rate > 0);
    let row = |tenant: &Tenant| {
        let mark = if tenant.percent() >= WARN_PERCENT { "! " } else { "" };
        let mut cells = vec![
            tenant.name.clone(),
            human::key(&tenant.prefix),
            human::size(tenant.bytes),
            human::size(tenant.quota),
            format!("{mark}{}%", tenant.percent()),
            human::number(tenant.keys),
            human::number(tenant.refusals),
            human::one_line(&tenant.user),
        ];
        cells.extend(has_rates.then(|| shown_rate(tenant).unwrap_or_default()));
        cells
    };
    // A leading space makes a column left-aligned.
    let mut heads = vec![" tenant", " prefix", "size", "quota", "used", "keys", "refusals", " user"];
    heads.extend(has_rates.then_some("write rate"));
    Table { rows: tenants.iter().map(row).collect(), ..Table::new(&heads) }
}

/// Prints a table of `tenants` below the command's main table. Prints nothing without tenants, or if the
/// output is JSON.
fn append(cluster: &Cluster, tenants: &[Tenant]) -> Result<(), Failure> {
    if tenants.is_empty() || cluster.output.format == output::Format::Json {
        return Ok(());
    }
    output::text("\n")?;
    table(tenants).show(&cluster.output, String::new)
}

/// Prints the fullest tenants, for `status`.
pub(super) fn show_fullest(cluster: &Cluster, overviews: &[&OverviewResponse]) -> Result<(), Failure> {
    let mut tenants = merged(overviews);
    tenants.sort_by_key(|tenant| Reverse(tenant.percent()));
    let (fullest, rest) = tenants.split_at(tenants.len().min(MAX_LISTED_TENANTS));
    append(cluster, fullest)?;
    match rest.len() {
        0 => Ok(()),
        more => output::line(&format!("and {} more: see `cairn tenant list`", human::number(more as i64))),
    }
}

/// Prints the tenants at or below a prefix, for `du`.
pub(super) async fn show_below(cluster: &Cluster, prefix: &[u8]) -> Result<(), Failure> {
    let Ok(own) = cluster.link().overview().await else { return Ok(()) };
    let mut tenants = of_all_members(cluster, &own).await;
    tenants.retain(|tenant| tenant.prefix.starts_with(prefix));
    append(cluster, &tenants)
}
